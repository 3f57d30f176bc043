"""The audit log's page."""

from contextlib import closing

from celeriac.records import AuditEntry, AuditLog


def test_every_entry_can_be_reached_although_times_are_equal(console):
    client = console()
    with closing(AuditLog(client.plan.state, client.plan.folder)) as log:
        for number in range(7):
            entry = AuditEntry(
                at=number // 3, who="ann", via="cli", verb="pause", about=f"queue {number}", outcome="done"
            )
            log.add_entry(entry)
    first = client.get("/audit?limit=2", headers={"accept": "application/json"}).json()
    assert f'href="?before={first["next"]}&amp;limit=2"' in client.get("/audit?limit=2").text

    pages = [first]
    while pages[-1]["next"]:
        query = {"limit": 2, "before": pages[-1]["next"]}
        pages.append(client.get("/audit", params=query, headers={"accept": "application/json"}).json())
    entries = [entry for page in pages for entry in page["entries"]]
    assert [entry["at"] for entry in entries] == [2, 1, 1, 1, 0, 0, 0]
    assert len({entry["id"] for entry in entries}) == 7
