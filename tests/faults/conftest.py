"""pytest options for live fault runs."""

import pytest

from harness.faults.schedules import Schedule


def pytest_itemcollected(item: pytest.Item) -> None:
    """Let `-k` find a live run by its policy, store, engine, size and faults."""
    schedule = item.callspec.params.get("schedule") if hasattr(item, "callspec") else None
    if isinstance(schedule, Schedule):
        kinds = {fault.kind for fault in schedule.faults}
        item.extra_keyword_matches |= {f"{schedule.engine}-engine", f"{schedule.replicas}-replicas", *kinds}
        item.extra_keyword_matches |= {f"{schedule.policy}-policy", f"{schedule.store}-store"}
