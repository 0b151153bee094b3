"""Sequential specifications of one object each, for the linearizability checkers."""

from collections.abc import Hashable
from typing import Protocol, cast, override

from harness.checkers.history import Operation


class _Illegal:
    """The state after an operation that cannot have happened."""


ILLEGAL = _Illegal()
State = Hashable


class Model(Protocol):
    """States are hashable values; `step` gives the state after an operation, or ILLEGAL."""

    initial: State

    def step(self, state: State, operation: Operation) -> State:
        """Return the next state, or ILLEGAL. An operation of unknown outcome may have had any result."""

    def is_read(self, operation: Operation) -> bool:
        """Return whether the operation is read-only, and can thus be dropped if its outcome is unknown."""


class Register(Model):
    """A register with `write(value)` and `read() -> value`, initially None."""

    initial: State = None

    @override
    def step(self, state: State, operation: Operation) -> State:
        match operation.function:
            case "write":
                return cast("State", operation.argument)
            case "read":
                return state if operation.result == state else ILLEGAL
        raise ValueError(f"a register has no function {operation.function!r}")

    @override
    def is_read(self, operation: Operation) -> bool:
        return operation.function == "read"


class AppendList(Model):
    """An initially empty list with `read() -> list` and `append(value)`, which may return the new list."""

    initial: State = ()

    @override
    def step(self, state: State, operation: Operation) -> State:
        assert isinstance(state, tuple)
        match operation.function:
            case "append":
                after = (*state, operation.argument)
                seen = operation.result
                return ILLEGAL if seen is not None and tuple(seen) != after else after
            case "read":
                return state if operation.result is not None and tuple(operation.result) == state else ILLEGAL
        raise ValueError(f"a list has no function {operation.function!r}")

    @override
    def is_read(self, operation: Operation) -> bool:
        return operation.function == "read"


class MemberSet(Model):
    """The members of a namespace, as a sorted tuple of names. Begins empty.

    Functions: `join(name)`, `leave(name)`, `remove(name) -> whether it was a member`, `evict(name)`, `list() -> names`.
    """

    initial: State = ()

    @override
    def step(self, state: State, operation: Operation) -> State:
        assert isinstance(state, tuple)
        name = operation.argument
        others = tuple(each for each in state if each != name)
        match operation.function:
            case "join":
                return tuple(sorted((*others, name)))
            case "leave":
                return others
            case "remove":
                return others if operation.result in {None, name in state} else ILLEGAL
            case "evict":
                return others if name in state else ILLEGAL
            case "list":
                return state if tuple(sorted(operation.result)) == state else ILLEGAL
        raise ValueError(f"a member set has no function {operation.function!r}")

    @override
    def is_read(self, operation: Operation) -> bool:
        return operation.function == "list"
