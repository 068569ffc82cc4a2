"""Take the pictures in docs/images from a real cluster with TLS under load. Needs Chromium.

Usage: python -m scripts.generate.screenshots [DIRECTORY]

The page uses the font Inter if it is installed.
DIRECTORY gets more pictures for a review: a failure, dark mode, a phone, and color blindness.
"""

from __future__ import annotations

import asyncio
import io
import sys
from contextlib import AsyncExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from playwright.async_api import Page, expect
from rich.console import Console
from rich.terminal_theme import MONOKAI
from rich.text import Text

from examples.memstore.store import SetCommand
from raftify import Config, RaftServiceClient, TlsConfig, create_client
from raftify.transport.connection.authority import Authority
from tests.external.operations.browser import open_page
from tests.support.cli_process import Servers
from tests.support.programs import read_until

IMAGES = Path(__file__).resolve().parents[2] / "docs/images"
TERMINAL = """<pre style="display: inline-block; padding: 20px 24px; border-radius: 10px;
font: 14px/1.5 monospace; color: #e8edf6; background: #161c28">{code}</pre>"""


async def write(client: RaftServiceClient, seconds: float) -> None:
    end = asyncio.get_running_loop().time() + seconds
    while asyncio.get_running_loop().time() < end:
        await asyncio.gather(*(client.propose(SetCommand(f"key {i}", "value")) for i in range(100)))


async def picture_of_status(page: Page, output: bytes) -> None:
    terminal = Console(record=True, width=120, file=io.StringIO())
    terminal.print(Text.from_ansi(f"$ raftify-cli status\n{output.decode().rstrip()}"))
    await page.set_viewport_size({"width": 1280, "height": 720})
    await page.goto("about:blank")
    await page.set_content(
        terminal.export_html(theme=MONOKAI, code_format=TERMINAL, inline_styles=True)
    )
    await page.locator("pre").screenshot(path=IMAGES / "status.png", omit_background=True)


async def pictures_for_review(page: Page, directory: Path) -> None:
    await expect(page.locator("#headline")).to_have_text("1 problem")
    session = await page.context.new_cdp_session(page)
    for vision in ("deuteranopia", "achromatopsia", "none"):
        await session.send("Emulation.setEmulatedVisionDeficiency", {"type": vision})
        await page.screenshot(path=directory / f"{vision}.png", full_page=True)
    await page.emulate_media(color_scheme="dark")
    await page.screenshot(path=directory / "dark.png", full_page=True)
    await page.set_viewport_size({"width": 375, "height": 700})
    await page.screenshot(path=directory / "phone.png", full_page=True)


async def main(directory: Path) -> None:
    Authority.create(directory / "certs")
    authority = Authority(directory / "certs")
    admin, viewer = (authority.issue(role, role, days=365) for role in ("admin", "read-only"))
    config = Config(tls=TlsConfig(directory=admin))
    servers = Servers(
        directory,
        "examples.memstore.store:HashStore",
        FORCE_COLOR="1",
        TERM="xterm",
        NO_COLOR="",
        RAFTIFY_SNAPSHOT_KEEP_ENTRIES="1000",
        RAFTIFY_SNAPSHOT_KEEP_BYTES="100000",
    )
    addresses = [f"127.0.0.1:{port}" for port in range(7301, 7306)]
    servers.addresses = addresses[:3]
    async with servers, open_page(scale=1.5) as page, AsyncExitStack() as stack:
        for address, name in zip(addresses, ("ash", "birch", "cedar", "elm", "fir"), strict=True):
            await servers.spawn(address, f"--certs={authority.issue(name, 'member', days=365)}")
            if len(servers.nodes) >= 3:
                await read_until(servers.nodes[address], " serves ")
        _, url = await servers.console(f"--certs={viewer}", "--timeout=2")
        await page.goto(url)
        client = await stack.enter_async_context(create_client(addresses, config=config))
        for address in addresses:
            await write(client, 6)
            async with create_client(address, config=config) as node:
                await node.admin.make_snapshot()
                if address == addresses[2]:
                    await node.admin.transfer_leader()
        load = asyncio.create_task(write(client, 60))
        stack.callback(load.cancel)
        status = await servers.cli("status", addresses[0], f"--certs={viewer}", "--wait=30")
        output, _ = await status.communicate()
        await expect(page.locator("#headline")).to_have_text("Healthy")
        await page.screenshot(path=IMAGES / "console.png", full_page=True)
        if sys.argv[1:]:
            servers.nodes[addresses[3]].kill()
            await pictures_for_review(page, Path(sys.argv[1]))
        await picture_of_status(page, output)


if __name__ == "__main__":
    with TemporaryDirectory() as temporary:
        asyncio.run(main(Path(temporary)))
