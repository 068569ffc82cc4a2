"""The catalogue of a shop, with FastAPI. Its pydantic models are also its entries and its state.

    python examples/shop_api.py --port 8001 --data-dir data/1 \\
        --address 127.0.0.1:7171 --cluster 127.0.0.1:7171

    send() { curl -X $1 -H 'Content-Type: application/json' -d "$3" 127.0.0.1:8001$2; }
    send POST /products '{"item": "pear", "title": "Pear", "note": "ripe"}'
    send PATCH /products/pear '{"title": "Green pear"}'
    curl 127.0.0.1:8001/products

For three nodes, give each its own port, directory and address, and list all addresses in
`--cluster`, with commas.
"""

import argparse
import logging
from dataclasses import dataclass, field
from http import HTTPStatus

import uvicorn
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel, Field, ValidationError

from raftify import AbstractLogEntry, DataclassStateMachine, Raft
from raftify.errors import (
    ApplyFailed,
    LocalApplyPending,
    OutcomeUnknown,
    ProposalTooLarge,
    RaftifyError,
    RejectEntry,
)


class Product(BaseModel, AbstractLogEntry["Product"]):
    """The entry that stores a product. It is also the result, and a value of the state."""

    item: str
    title: str = Field(min_length=1)
    note: str | None = None


class Changes(BaseModel):
    """The body of a PATCH request. Only the fields that the request names are changed."""

    title: str | None = None
    note: str | None = None


@dataclass
class ChangeProduct(AbstractLogEntry[Product]):
    item: str  # from the path of the request
    changes: Changes


@dataclass
class NoSuchProduct(RejectEntry):
    item: str


@dataclass
class Catalogue(DataclassStateMachine):
    entry_type = Product | ChangeProduct
    products: dict[str, Product] = field(default_factory=dict)

    def apply(self, entry: Product | ChangeProduct) -> Product:
        product = entry if isinstance(entry, Product) else self._changed(entry)
        self.products[product.item] = product
        return product

    def _changed(self, entry: ChangeProduct) -> Product:
        """Return the product after the change. Only `apply` has the product as it is now."""
        if entry.item not in self.products:
            raise NoSuchProduct(entry.item)
        stored = self.products[entry.item].model_dump()
        try:
            # `model_copy(update=...)` runs no validator, so it could store None as the title.
            return Product.model_validate(stored | entry.changes.model_dump(exclude_unset=True))
        except ValidationError as error:
            # Any other exception would count as a bug in `apply`.
            raise RejectEntry(error.errors()[0]["msg"]) from error


def status_of(error: RaftifyError) -> int:
    """Return the HTTP status for an error of a call."""
    match error:
        case NoSuchProduct():
            return HTTPStatus.NOT_FOUND
        case RejectEntry() | ProposalTooLarge():
            return HTTPStatus.UNPROCESSABLE_ENTITY
        case ApplyFailed():
            return HTTPStatus.INTERNAL_SERVER_ERROR
        case OutcomeUnknown():  # the write may still take effect
            return HTTPStatus.GATEWAY_TIMEOUT
        case _:
            return HTTPStatus.SERVICE_UNAVAILABLE


def create_app(raft: Raft[Catalogue]) -> FastAPI:
    """Return the web application, which starts and stops `raft`."""
    app = FastAPI(lifespan=raft.lifespan)

    @app.post("/products")
    async def store(product: Product) -> Product:
        # FastAPI has run the validators, so an invalid product never reaches the log.
        return await raft.propose(product)

    @app.patch("/products/{item}")
    async def change(item: str, changes: Changes) -> Product:
        return await raft.propose(ChangeProduct(item, changes))

    @app.get("/products")
    async def list_products() -> list[Product]:
        return await raft.read(lambda catalogue: [*catalogue.products.values()])

    @app.exception_handler(LocalApplyPending)
    async def has_succeeded(_request: Request, error: LocalApplyPending) -> JSONResponse:
        return JSONResponse(error.result.model_dump())

    @app.exception_handler(RaftifyError)
    async def has_failed(_request: Request, error: RaftifyError) -> JSONResponse:
        detail = f"no product {error.item}" if isinstance(error, NoSuchProduct) else str(error)
        return JSONResponse({"detail": detail}, status_of(error))

    return app


def main() -> None:
    parser = argparse.ArgumentParser(description="Run a node of the catalogue.")
    parser.add_argument("--address", required=True, help="host:port for the other nodes")
    parser.add_argument("--cluster", required=True, help="the addresses of all nodes, with commas")
    parser.add_argument("--data-dir", required=True, help="for the log and the snapshots")
    parser.add_argument("--port", type=int, default=8001, help="port of the HTTP API")
    options = parser.parse_args()
    logging.basicConfig(level=logging.INFO)
    raft = Raft.open(
        Catalogue(), address=options.address, cluster=options.cluster, data_dir=options.data_dir
    )
    uvicorn.run(create_app(raft), port=options.port)


if __name__ == "__main__":
    main()
