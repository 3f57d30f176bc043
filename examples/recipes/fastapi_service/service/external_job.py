"""Run a job on another service, and delete it afterwards."""

import os

import celeriac
from service.stand_ins import http

POLL_EVERY = os.environ.get("POLL_EVERY", "30s")
MAX_POLLS = 120


@celeriac.task
def transcode(video: str) -> str:
    job = f"https://transcoder.test/jobs/{celeriac.step_key('job')}"
    with celeriac.on_cancel("cancel", delete, job):
        celeriac.step("submit", submit, job, video)
        for number in range(MAX_POLLS):
            celeriac.sleep(f"wait-{number}", POLL_EVERY)
            status = celeriac.step(f"poll-{number}", poll, job)
            if status["state"] != "running":
                break
        celeriac.step("delete", delete, job)
    if status["state"] != "done":
        raise RuntimeError(f"the job was deleted in the state {status['state']}")
    return status["output"]


def submit(job: str, video: str) -> None:
    http.put(job, json={"video": video}).raise_for_status()


def poll(job: str) -> dict[str, str]:
    return http.get(job).raise_for_status().json()


def delete(job: str) -> None:
    response = http.delete(job)
    if response.status_code != 404:
        response.raise_for_status()
