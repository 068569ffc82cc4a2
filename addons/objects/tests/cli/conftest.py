from tests.cli.conftest import cli, free_port  # noqa: F401 - fixtures
