"""Workflows that train a model, make predictions and tune parameters."""

from collections.abc import Sequence
from pathlib import Path

from celery import chain, chord

from src.tasks.ml_tasks import choose_best, predict_batch, prepare_features, train_model


def run_training(folder: Path) -> str:
    """Prepare the data, train a model and classify every row with it. Return the last task's ID."""
    X_path, y_path, model_path = _paths(folder)
    pipeline = chain(
        prepare_features.si(X_path, y_path),
        train_model.si(X_path, y_path, model_path),
        predict_batch.si(model_path, X_path, str(folder / "predicted.csv")),
    )
    return str(pipeline.apply_async().id)


def tune(folder: Path, depths: Sequence[int]) -> str:
    """Train one model per depth in parallel. Return the ID of the task that chooses the best one."""
    X_path, y_path, _ = _paths(folder)
    trained = [
        train_model.si(X_path, y_path, str(folder / f"model-{depth}.joblib"), max_depth=depth)
        for depth in depths
    ]
    return str(chain(prepare_features.si(X_path, y_path), chord(trained, choose_best.s())).apply_async().id)


def _paths(folder: Path) -> tuple[str, str, str]:
    folder = folder.absolute()
    return str(folder / "X.csv"), str(folder / "y.csv"), str(folder / "model.joblib")
