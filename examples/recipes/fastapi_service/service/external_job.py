"""Run a job on another service, and delete it afterwards."""

import os

import celeriac
from service.stand_ins import http

POLL_EVERY = os.environ.get("POLL_EVERY", "30s")


@celeriac.task
def transcode(video: str) -> str:
    job = f"https://transcoder.test/jobs/{celeriac.step_key('job')}"
    with celeriac.on_cancel("cancel", delete, job):
        celeriac.step("submit", submit, job, video)
        try:
            status = celeriac.poll("status", final_status, job, every=POLL_EVERY, timeout="1h")
        except celeriac.PollTimeout:
            status = {"state": "running"}
        celeriac.step("delete", delete, job)
    if status["state"] != "done":
        raise RuntimeError(f"the job was deleted in the state {status['state']}")
    return status["output"]


def submit(job: str, video: str) -> None:
    http.put(job, json={"video": video}).raise_for_status()


def final_status(job: str) -> dict[str, str] | None:
    status = http.get(job).raise_for_status().json()
    return None if status["state"] == "running" else status


def delete(job: str) -> None:
    response = http.delete(job)
    if response.status_code != 404:
        response.raise_for_status()
