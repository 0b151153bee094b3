"""The mistakes that authors of a lease client make, as edits of the Python example. The suite must find each one."""

import shutil
from pathlib import Path

from attrs import frozen

from harness.checkers import shards
from harness.cluster.agents import COUNTER


@frozen
class Mistake:
    """Replaces `find` in lease.py. The finding of `checker` must then contain `finding`."""

    find: str
    replace: str
    checker: str
    finding: str


MISTAKES = {
    "service_ignores_the_deadline": Mistake(
        "return time.monotonic() < self.until[0] and time.time() < self.until[1]",
        "return True",
        "shard_owner",
        shards.DEADLINE_RULE,
    ),
    "service_counts_from_the_reply": Mistake(
        "(sent[0] + valid_s, sent[1] + valid_s)",
        "(time.monotonic() + valid_s, time.time() + valid_s)",
        "shard_owner",
        shards.SENDING_RULE,
    ),
    "service_keeps_omitted_shards": Mistake(
        "self._serving = set(fences)", "self._serving |= set(fences)", "shard_owner", shards.OMITTED_RULE
    ),
    "service_releases_during_a_request": Mistake(
        "holding = self._serving | self._running.keys()", "holding = self._serving", "shard_owner", shards.HOLDING_RULE
    ),
    "service_has_one_deadline": Mistake(
        "for shard in self._serving:", "for shard in self._grants:", "shard_owner", shards.LONG_REQUEST_RULE
    ),
    "service_takes_zero_for_missing": Mistake(
        'reply["valid_ms"] / 1000', '(reply["valid_ms"] or 5000) / 1000', "shard_owner", shards.VALIDITY_RULE
    ),
    "service_extends_after_an_error": Mistake(
        "if reply is None:",
        "if reply is None:\n"
        "                fences = {shard: self._grants[shard].fence for shard in self._serving}\n"
        "                self._adopt(fences, (time.monotonic() + 2, time.time() + 2))\n"
        "            if reply is None:",
        "shard_owner",
        shards.DEADLINE_RULE,
    ),
    "service_keeps_its_first_fence": Mistake(
        " or self._grants[shard].fence != fence", "", "shard_owner", shards.FENCE_RULE
    ),
    "service_rounds_its_fence": Mistake(
        "= Grant(fence)", "= Grant(str(int(float(fence))))", "shard_fences", shards.FENCE_RULE
    ),
    "service_gives_up_after_an_error": Mistake(
        "if reply is None:",
        "if reply is None and token:\n                threading.Event().wait()\n            if reply is None:",
        "shards_served",
        "served no shard",
    ),
}


def write_broken_counter(name: str, directory: Path) -> Path:
    """Copy the Python example into a new `directory`, with this mistake, and return the directory."""
    mistake, source = MISTAKES[name], (COUNTER / "lease.py").read_text()
    assert source.count(mistake.find) == 1, f"{name} no longer fits lease.py"
    directory.mkdir()
    shutil.copy(COUNTER / "counter.py", directory)
    (directory / "lease.py").write_text(source.replace(mistake.find, mistake.replace))
    return directory
