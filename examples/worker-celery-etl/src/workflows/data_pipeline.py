"""Data pipelines built from chains, groups, chords, maps, starmaps and chunks."""

import hashlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from celery import chain, chord, group

from src.config import load_config
from src.files import put
from src.tables import Row
from src.tasks.etl_tasks import (
    aggregate_results,
    extract_data,
    fetch_user_data,
    load_data,
    process_chunk,
    transform_data,
)


def run_etl_pipeline(source_url: str, destination: str) -> str:
    """Start the extract, transform and load chain. Return the last task's ID.

    Calling this twice loads the rows twice. Use `take_in` to load a file only once.
    """
    pipeline = chain(extract_data.s(source_url), transform_data.s(), load_data.s(destination))
    return str(pipeline.apply_async().id)


def take_in(source: Path, destination: str) -> str:
    """Start loading a file, delete the original, and return the last task's ID.

    The same content is loaded only once, regardless of the file name or the number of calls. The pipeline reads a copy
    in DATA_DIR/landed. If the caller is killed partway, the original remains and is ingested again as the same batch.
    """
    content = source.read_bytes()
    batch = hashlib.sha256(content).hexdigest()
    landed = put(load_config().data_folder / "landed" / f"{batch[:12]}-{source.name}", content)
    pipeline = chain(extract_data.s(str(landed)), transform_data.s(), load_data.s(destination, batch))
    last = str(pipeline.apply_async().id)
    source.unlink()
    return last


def process_in_parallel(data_chunks: Sequence[list[Row]], timeout_s: float = 300) -> list[dict[str, Any]]:
    """Process the chunks in parallel and wait for their results.

    Do not call this from a task, which would occupy one worker while it waits for others.
    """
    job = group(process_chunk.s(number, chunk) for number, chunk in enumerate(data_chunks))
    results: list[dict[str, Any]] = job.apply_async().get(timeout=timeout_s)
    return results


def process_one_by_one(data_chunks: Sequence[list[Row]]) -> Any:
    """Process the chunks sequentially in one task (starmap). Return its AsyncResult."""
    return process_chunk.starmap(list(enumerate(data_chunks))).apply_async()


def process_all_users(user_ids: Sequence[int]) -> str:
    """Fetch the users in parallel and aggregate them. Return the ID of the aggregation task."""
    job = chord((fetch_user_data.s(user_id) for user_id in user_ids), aggregate_results.s())
    return str(job.apply_async().id)


def fetch_few_users(user_ids: Sequence[int]) -> Any:
    """Fetch a few users sequentially in one task (map). Return its AsyncResult."""
    return fetch_user_data.map(list(user_ids)).apply_async()


def fetch_many_users(user_ids: Sequence[int], at_once: int = 10) -> Any:
    """Fetch thousands of users, `at_once` per task (chunks). Return the GroupResult."""
    return fetch_user_data.chunks([(user_id,) for user_id in user_ids], at_once).apply_async()
