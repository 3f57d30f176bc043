"""Index a tree of folders whose size is unknown, and report once."""

from celery import group

import celeriac
from service.stand_ins import http


@celeriac.task
def index_drive(root: str) -> None:
    files = celeriac.call("tree", index_folder.s(root))
    celeriac.step("report", post, "/reports", {"root": root, "files": files})


@celeriac.task
def index_folder(path: str) -> int:
    listing = celeriac.step("list", list_folder, path)
    children = [*map(index_folder.s, listing["folders"]), *map(index_file.s, listing["files"])]
    return sum(celeriac.call("entries", group(children)))


@celeriac.task
def index_file(path: str) -> int:
    post("/files", {"path": path})
    return 1


def list_folder(path: str) -> dict[str, list[str]]:
    return http.get("https://drive.test/", params={"path": path}).raise_for_status().json()


def post(path: str, data: dict[str, object]) -> None:
    http.post(f"https://search.test{path}", json=data).raise_for_status()
