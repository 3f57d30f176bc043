"""Import many rows, of which a few are bad."""

from celery import group
from fastapi import APIRouter

import celeriac
from service.database import Place, Session
from service.stand_ins import http

router = APIRouter()


class UnknownAddress(Exception):
    pass


@celeriac.task(throws=(UnknownAddress,))
def import_row(address: str) -> None:
    response = http.get("https://geocoder.test/", params={"address": address})
    position = response.raise_for_status().json()["position"]
    if position is None:
        raise UnknownAddress
    with Session.begin() as session:
        session.merge(Place(address=address, position=position))


@celeriac.task
def import_all(addresses: list[str]) -> dict[str, object]:
    rows = group(import_row.s(address) for address in addresses)
    outcomes = celeriac.call("rows", rows, return_exceptions=True)
    failed = [address for address, outcome in zip(addresses, outcomes, strict=True) if outcome is not None]
    return {"imported": len(addresses) - len(failed), "failed": failed}


@router.post("/imports")
def start_import(addresses: list[str]) -> str:
    return import_all.delay(addresses).id


@router.get("/imports/{job}")
def show_import(job: str) -> dict[str, object]:
    result = import_all.AsyncResult(job)
    if result.successful():
        return result.get()
    progress = celeriac.Operator(import_all.app).progress(job)
    if progress is None:
        return {"state": result.state}
    return {"state": result.state, "done": progress.done, "total": progress.total}


@router.delete("/imports/{job}")
def cancel_import(job: str) -> None:
    celeriac.Operator(import_all.app).cancel(job)
