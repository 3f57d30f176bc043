"""Tasks that train models and make predictions.

scikit-learn is imported inside the tasks, so that only the workers that run them load it into memory.
"""

import io
import pickle
from pathlib import Path
from typing import Any
from uuid import uuid4

import celeriac

from src.celery_app import app
from src.files import put
from src.progress import report
from src.utils.logger import get_logger

logger = get_logger(__name__)

TREES = 100
STEP = 10


@celeriac.task(app=app)
def prepare_features(X_path: str, y_path: str) -> list[str]:
    """Write the features and labels of 1,797 handwritten digits (8x8 greyscale), with one derived feature added."""
    from sklearn.datasets import load_digits

    digits = load_digits(as_frame=True)
    features = digits.data.assign(ink=digits.data.sum(axis="columns"))
    put(Path(X_path), features.to_csv(index=False).encode())
    put(Path(y_path), digits.target.to_csv(index=False).encode())
    return [X_path, y_path]


@celeriac.task(app=app, bind=True)
def train_model(
    self: Any, X_path: str, y_path: str, model_path: str, max_depth: int | None = None
) -> dict[str, Any]:
    """Train, evaluate and save a random forest, reporting the number of trees as progress.

    After a deploy, a crash or a retry, the task continues with the trees that it has already grown.

    Args:
        max_depth: The maximum depth of a tree, or None for no limit.

    Returns:
        `model_path`, `max_depth`, `rows_trained`, `rows_tested` and two scores from 0 to 1. `validated` is the
        cross-validation accuracy on the training rows; use it to choose between models. `accuracy` is measured on
        held-out rows; use it for reporting.
    """
    import joblib
    import pandas as pd
    from sklearn.ensemble import RandomForestClassifier
    from sklearn.model_selection import cross_val_score, train_test_split

    features, target = pd.read_csv(X_path), pd.read_csv(y_path).iloc[:, 0]
    # Fixed seeds make a rerun after a crash produce the same model.
    X_train, X_test, y_train, y_test = train_test_split(
        features, target, test_size=0.3, stratify=target, random_state=0
    )
    # A model is too large for a checkpoint, so it is kept in a file, and the checkpoint has the file's name.
    draft = Path(celeriac.step("start", lambda: f"{model_path}.{uuid4().hex}.draft"))
    model = RandomForestClassifier(n_estimators=0, max_depth=max_depth, warm_start=True, random_state=0)
    if draft.exists():
        model = joblib.load(draft)

    def grow(trees: int) -> None:
        # After a crash, the file can be ahead of the loop's cursor.
        if trees > model.n_estimators:
            model.set_params(n_estimators=trees).fit(X_train, y_train)
            put(draft, pickle.dumps(model))
        report(self, progress=trees, total=TREES)

    def validate() -> float:
        fresh = RandomForestClassifier(n_estimators=TREES, max_depth=max_depth, random_state=0)
        return float(cross_val_score(fresh, X_train, y_train, cv=3).mean())

    def save() -> float:
        saved = io.BytesIO()
        joblib.dump(model, saved)
        put(Path(model_path), saved.getvalue())
        return float(model.score(X_test, y_test))

    celeriac.for_each("grow", range(STEP, TREES + 1, STEP), grow)
    validated = celeriac.step("validate", validate)
    accuracy = celeriac.step("save", save)
    draft.unlink(missing_ok=True)
    logger.info("trained %s: accuracy %.3f", model_path, accuracy)
    return {
        "model_path": model_path,
        "validated": validated,
        "accuracy": accuracy,
        "rows_trained": len(X_train),
        "rows_tested": len(X_test),
        "max_depth": max_depth,
    }


@celeriac.task(app=app)
def predict_batch(model_path: str, X_path: str, output_path: str) -> dict[str, Any]:
    """Classify every row of a CSV file.

    Loading a model file can execute code, so only load files that `train_model` saved.
    """
    import joblib
    import pandas as pd

    predicted = joblib.load(model_path).predict(pd.read_csv(X_path))
    put(Path(output_path), pd.DataFrame({"predicted": predicted}).to_csv(index=False).encode())
    return {"output_path": output_path, "rows": len(predicted)}


@celeriac.task(app=app)
def choose_best(trained: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the first training result with the best cross-validation score. Test accuracy is not considered."""
    return max(trained, key=lambda each: float(each["validated"]))
