"""Run the quick tier of the model checker for `make test`: `python -m harness.quick_tier`.

TLC gives the same result for the same model. While the record has a result for every model as it is now, the commit
chooses a quarter of the runs. After any change of a model, all runs take place.
"""

from __future__ import annotations

from pathlib import Path
from subprocess import CalledProcessError

from harness.checking.modelcheck import cli
from harness.checking.modelcheck.manifest import load_suite
from harness.checking.modelcheck.plan import plan
from harness.checking.modelcheck.tools import TlaError
from harness.record import model
from harness.record.inputs import Tree
from harness.record.pieces import REPOSITORY, read
from harness.stages import seed
from tests.samples import SHARES


def is_recorded(root: Path) -> bool:
    """Return whether the record of a checkout says that every model, as it is now, has given the expected result."""
    try:
        tree, results = Tree(root), read("model", root).results
        shown = {result.inputs for result in results.values() if not result.problems}
        return all(tree.digest(piece) in shown for piece in model.pieces())
    except (TlaError, CalledProcessError, OSError, ValueError):  # the model checker reports what is wrong in tla/
        return False


def main() -> None:
    """Entry point; exits as the model checker does."""
    only = []
    if is_recorded(REPOSITORY):
        tasks = plan(load_suite(REPOSITORY / "tla"), tiers=frozenset({"quick"}))
        only = [f"--only={task.module}/{task.name}" for task in tasks[seed() % SHARES :: SHARES]]
        print("No model has changed since its result in spec/guide/record.md.")
        print(f"{len(only)} of {len(tasks)} runs are repeated; `make model-check-quick` repeats all.", flush=True)
    cli.main(["--tier=quick", *only])


if __name__ == "__main__":
    main()
