"""A fake payment provider. Like a real one, it charges once for each idempotency key."""

from typing import Annotated, Literal

from fastapi import FastAPI, Header, HTTPException
from pydantic import BaseModel

Status = Literal["charged", "declined", "cancelled"]


class Charge(BaseModel):
    card: str
    amount: int


app = FastAPI()
charges: dict[str, Status] = {}


@app.post("/charges")
async def charge(charge: Charge, idempotency_key: Annotated[str, Header()]) -> Status:
    is_first = idempotency_key not in charges
    if is_first:
        charges[idempotency_key] = "declined" if charge.card == "empty" else "charged"
    if charge.card == "broken" or (charge.card == "flaky" and is_first):
        raise HTTPException(500, "the card was charged, but the caller cannot know that")
    return charges[idempotency_key]


@app.delete("/charges/{key}")
async def cancel(key: str) -> None:
    """Refund the charge. An unknown key is stored, too, because its request can still arrive."""
    charges[key] = "cancelled"


@app.get("/charges")
async def list_charges() -> list[Status]:
    return list(charges.values())
