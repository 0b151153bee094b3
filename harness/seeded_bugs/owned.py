"""Bugs of `owned` functions. The simulator and the live suite each catch both."""

import asyncio

import pytest

from callboard.host.actor.owned import OwnedFunction
from callboard.host.runtime.activations.activation import Activation
from callboard.host.runtime.owned.runner import FunctionRunner
from callboard.host.runtime.owned.supervisor import KeySupervisor
from harness.seeded_bugs.registry import Bug, Registrar, Scope

BUGS: list[Bug] = []
bug = Registrar(BUGS)


@bug("SingleActivation", needs=Scope.CLUSTER)
def keys_move_before_functions_return(patched: pytest.MonkeyPatch) -> None:
    """A host releases a key as soon as it has told the function to leave."""
    call, detached = FunctionRunner._call, []

    async def detach(self: FunctionRunner, activation: Activation, definition: OwnedFunction) -> None:
        detached.append(asyncio.ensure_future(call(self, activation, definition)))
        await activation.wait_until_closing()

    patched.setattr(FunctionRunner, "_call", detach)


@bug("EventuallyServed", needs=Scope.CLUSTER)
def only_the_first_grant_starts_keys(patched: pytest.MonkeyPatch) -> None:
    """A host that already runs keys does not start those that it takes over."""
    handle_grant = KeySupervisor.handle_grant
    patched.setattr(KeySupervisor, "handle_grant", lambda self: self._tasks or handle_grant(self))
