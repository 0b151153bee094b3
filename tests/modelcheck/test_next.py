"""A module that lists the actions of another module again, as `MCNext` and `ProofNext` do, leaves none of them out."""

from __future__ import annotations

from harness.checking.modelcheck.modules import read_module, replace_once, whole_text
from harness.checking.modelcheck.tlamodule import TlaModule, parse_module
from harness.processes import REPOSITORY

TLA = REPOSITORY / "tla"


def actions_of(module: TlaModule, root: str) -> set[str]:
    """Return the definitions with an actor that `root` calls, directly or through others."""
    reached, waiting = set[str](), [root]
    while waiting:
        if (name := waiting.pop()) not in reached:
            reached.add(name)
            waiting += [callee for callee, _, _ in module.calls(module.definitions[name].body)]
    return {name for name in reached if module.definitions[name].actors and not name.endswith("Next")}


def left_out(own: str, whole: str) -> list[str]:
    """Name the actions that the last `...Next` in the text `own` lacks. `whole` adds the modules that it extends."""
    module, roots = parse_module(whole), [name for name in parse_module(own).definitions if name.endswith("Next")]
    return [
        f"{action} is in {other}, but not in {root}"
        for root in roots[-1:]
        for other in module.definitions
        if other.endswith("Next")
        for action in sorted(actions_of(module, other) - actions_of(module, root))
    ]


def test_models_and_proofs_take_every_action_of_their_module() -> None:
    found = {path.name: left_out(read_module(path), whole_text(path)) for path in TLA.rglob("*.tla")}
    assert {name: lacking for name, lacking in found.items() if lacking} == {}


def test_a_new_action_that_the_proof_lacks_is_named() -> None:
    path = TLA / "leases" / "LeasesProof.tla"
    action = "\\* @actor: everybody\n\\* Breaks the leases.\nSelfRenew == base' = hostClock\n"
    changed = replace_once(whole_text(path), "\nNext ==", f"\n{action}\nNext == SelfRenew \\/")
    assert left_out(read_module(path), changed) == ["SelfRenew is in Next, but not in ProofNext"]
