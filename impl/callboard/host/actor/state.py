"""State of actors as an attribute of a class of the application, which the host loads and saves.

    @dataclass
    class Items:
        quantities: dict[str, int] = field(default_factory=dict)

    class Cart(Actor):
        items = persistent(Items)

        @method
        async def add(self, sku: str) -> int:
            self.items.quantities[sku] = self.items.quantities.get(sku, 0) + 1
            return self.items.quantities[sku]

The host loads the attribute before `on_activate`. After `on_activate`, `on_deactivate` and each turn it saves the
attribute if it has changed, before the caller gets the result; and also before it sends a streamed result. So what a
caller has seen is stored. If a turn raises, the host undoes what the turn has changed since the last save.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from typing import Any, Protocol, TypeGuard, TypeVar, cast

import msgspec
from attrs import define, field

from callboard.host.common.errors import StoreError
from callboard.host.common.logs import get_logger
from callboard.host.serialization.encoding import decode_plain, encode, format_error
from callboard.host.serialization.inspection import count_keys, find_stray_attribute, pin_defaults
from callboard.host.serialization.round_trip import describe_encoding_error
from callboard.host.serialization.type_checks import build_codec
from callboard.host.serialization.type_hints import substitute
from callboard.host.serialization.unknown_fields import UnknownFields, find_unknown_fields, merge_unknown_fields
from callboard.host.stores.base import ActorKey

log = get_logger(__name__)

T = TypeVar("T")
Result = TypeVar("Result")
Upgrade = Callable[[int, Any], Any]

TOO_EARLY = "use it in on_activate or later, not in __init__, and call actors by `client.actor(...)`"
MARK = b"\xc1"
"""The first byte of each encoded attribute. It begins neither msgpack nor text, so no blob of an application has it."""


class StateError(Exception):
    """The stored state does not fit the class of the persistent attribute, or the attribute's value does not."""


def persistent(kind: type[T], *, version: int = 1, upgrade: Upgrade | None = None) -> T:
    """Declare the persistent attribute of an actor class, one at most.

    `kind`: a class that can be made without arguments: a dataclass, an attrs or msgspec class, a pydantic model, or a
    type like `dict[str, int]`. An actor without stored state begins with `kind()`.

    You can add and remove fields that have a default, except in a `NamedTuple` or a `Struct` with `array_like=True`.
    For every other change raise `version`, and give a function `upgrade(version, stored)`, which converts a value that
    an earlier version stored for the present class. `stored` consists of dicts, lists, strings and numbers; in version
    0 it is the bytes that `context.save` wrote.

    Raises:
        TypeError: `kind` needs arguments or cannot be stored, or `upgrade` is missing.
    """
    return cast("T", Persistent(kind, version, upgrade))


def check_declared_in_class(actor: object) -> None:
    """Raises TypeError if the `__init__` of a new actor has called `persistent`, which stores nothing there."""
    for name, value in vars(actor).items():
        if isinstance(value, Persistent) and not value.name:
            raise TypeError(f"`self.{name} = persistent(...)` stores nothing: declare {name} in the body of the class")


class Persistent:
    """The declaration of a persistent attribute. In instances, the value takes its place."""

    def __init__(self, kind: Any, version: int, upgrade: Upgrade | None) -> None:
        self.kind = kind
        self.version = version
        self.upgrade = upgrade
        self.name = ""
        self._has_warned = False
        self._begin = MARK + b"\x92" + encode(version)
        """The first bytes of each value that this version stores: the mark, an array of two, and the version."""
        if not callable(getattr(kind, "__value__", kind)) and not isinstance(kind, TypeVar):  # `type X = ...` has one
            raise TypeError(
                f"persistent takes a class whose objects can be made without arguments, not {kind!r:.80}: "
                "make the value a field, with a default, of a dataclass"
            )
        if version < 1:
            raise TypeError(f"version {version} of {_format_type(kind)}: versions begin with 1")
        if version > 1 and upgrade is None:
            raise TypeError(
                f"version {version} of {_format_type(kind)} needs `upgrade`, a function for earlier versions"
            )
        if not isinstance(kind, TypeVar):  # for which a subclass of the actor's class names a type
            try:
                self.codec = build_codec(kind, stored=True)
                self.codec.check(self.decode(None))
            except Exception as error:
                text = _collapse_whitespace(format_error(_format_type(kind), error))
                raise TypeError(f"{_format_type(kind)}() cannot be the state of a new actor: {text}") from error

    def with_types(self, arguments: Mapping[Any, Any]) -> Persistent:
        """The declaration in a subclass that names types for the type variables of a generic actor class. Raises
        TypeError as `persistent` does."""
        kind = substitute(self.kind, arguments)
        if isinstance(kind, TypeVar):
            raise TypeError(f"{self.name} has the type variable {kind.__name__}: only a subclass can name its type")
        if kind is self.kind:
            return self
        declared = Persistent(kind, self.version, self.upgrade)
        declared.owner, declared.name, declared.attribute = self.owner, self.name, self.attribute
        return declared

    def __set_name__(self, owner: type, name: str) -> None:
        self.owner = owner
        self.name = f"{owner.__name__}.{name}"
        self.attribute = name

    def __get__(self, instance: object | None, owner: type) -> Any:
        if instance is None:
            return self
        raise AttributeError(f"{self.name} is not loaded yet: {TOO_EARLY}")

    def encode(self, value: Any) -> bytes:
        """Raises an exception if the value cannot be encoded."""
        payload = encode(value)  # first, because it rejects cycles
        return self._begin + (encode(value) if pin_defaults(value, self.codec.shape) else payload)

    def has_current_version(self, stored: bytes | None) -> TypeGuard[bytes]:
        """Whether there is a stored value, and this version has stored it."""
        return stored is not None and stored.startswith(self._begin)

    def encode_baseline(self, value: Any, stored: bytes | None) -> bytes:
        """Return the encoding that a loaded value keeps until somebody changes it.

        This is not always the stored one, because sets have no order. Values that an earlier version stored count as
        changed. So does a value that took a field from its default: once saved, it no longer depends on that default.
        """
        if stored is None:
            return b"" if self.codec.shape.has_fields else self.encode(self.decode(None))
        if not stored.startswith(self._begin) or (encoded := self.encode(value)) == stored:
            return stored
        if self.codec.has_objects:
            loaded, saved = (count_keys(decode_plain(each[len(self._begin) :])) for each in (encoded, stored))
            if defaulted := loaded - saved:
                self._warn_if_renamed(defaulted, saved.keys() - loaded.keys())
                return b""
        return self.encode(self.decode(stored))

    def _warn_if_renamed(self, defaulted: Collection[tuple[Any, ...]], unknown: Collection[tuple[Any, ...]]) -> None:
        # Not an error: a field removed long ago and one added today look the same in the store.
        by_parent = {path[:-1]: path[-1] for path in unknown}
        for path in defaulted:
            if path[:-1] in by_parent and not self._has_warned:
                self._has_warned = True
                text = "stored state lacks one field and has an unknown one; a rename needs `version` and `upgrade`"
                log.warning(text, state=self.name, missing=path[-1], unknown=by_parent[path[:-1]])

    def find_unknown_fields(self, value: Any, stored: bytes | None) -> UnknownFields | None:
        """The fields that this release does not know in the value that was just loaded. None if there are none."""
        if not self.has_current_version(stored):
            return None
        return find_unknown_fields(value, stored[len(self._begin) :], self.codec)

    def restore_fields(
        self, found: Collection[UnknownFields], value: Any, encoded: bytes
    ) -> tuple[bytes, UnknownFields | None]:
        """Put unknown fields back into the encoding of a value. Returns it, and the unknown fields that it now has."""
        plain = merge_unknown_fields(value, encoded[len(self._begin) :], found, self.codec)
        return self._begin + encode(plain), UnknownFields(value, plain, self.codec, is_decoded=False) or None

    def check(self, value: Any, encoded: bytes, former: bytes) -> None:
        """Raises an exception for a value that would not be loaded as it is. `encoded`: its encoding. `former`: that of
        a value that would, if there is one."""
        begin = len(self._begin)
        if former.startswith(self._begin):
            self.codec.check_change(value, *(msgspec.Raw(memoryview(each)[begin:]) for each in (encoded, former)))
        else:
            self.codec.check(value, encoded[begin:])

    def decode(self, stored: bytes | None) -> Any:
        """The attribute's value. Raises an exception if what is stored does not fit."""
        if stored is None:
            return self.codec.shape.kind()
        version, payload = 0, msgspec.Raw(b"")
        if stored.startswith(MARK):
            version, payload = msgspec.msgpack.decode(stored[len(MARK) :], type=tuple[int, msgspec.Raw])
        if version == self.version:
            return self.codec.decode(payload)
        if version > self.version:
            raise ValueError(f"it has version {version}; this host knows versions up to {self.version}")
        if self.upgrade is None:
            raise ValueError("it was written by `context.save`: `upgrade` is missing, a function for version 0")
        try:
            plain = self.upgrade(version, decode_plain(payload) if version else stored)
        except Exception as error:
            raise ValueError(f"`upgrade` of version {version} raised {type(error).__name__}: {error}") from error
        try:
            return self._decode_upgraded(encode(plain), decode_plain(payload) if version else None)
        except Exception as error:
            raise ValueError(f"in the result of `upgrade` of version {version}: {error}") from error

    def _decode_upgraded(self, payload: bytes, before: Any) -> Any:
        """Decode the result of `upgrade`. It may leave old keys behind, but a key that it adds must be a field."""
        value = self.codec.decode(payload)
        if unknown := find_unknown_fields(value, payload, self.codec):
            old_names = {path[-1] for path in count_keys(before)}
            for kind, name in unknown.list_names():
                if name not in old_names:
                    raise ValueError(f"{kind.__qualname__} has no field {name!r}")
        return value


class StateAccess(Protocol):
    """What a persistent attribute needs from its actor's context. Underscores hide members from actors."""

    @property
    def _deleted(self) -> bool: ...

    @property
    def _finishing(self) -> bool: ...

    @property
    def _in_doubt(self) -> bool: ...

    async def _load(self) -> bytes | None: ...

    async def save(self, value: bytes) -> None: ...

    async def _resolve_finish(self) -> None: ...

    def _end_outdated(self) -> None: ...


@define(eq=False)
class PersistentAttribute:
    """The persistent attribute of one activation."""

    declared: Persistent
    actor: object
    key: ActorKey
    context: StateAccess
    shared: Callable[[], bool]
    """Whether other turns than the present one run in the activation."""
    undone: int = field(init=False, default=0)
    """How often changes were undone."""
    ending: set[asyncio.Task[Any] | None] = field(init=False, factory=set)
    """The tasks of turns whose methods have returned, and that now save the attribute."""
    _saved: bytes | None = field(init=False, default=None)
    """The value in the store, encoded."""
    _unchanged: bytes = field(init=False, default=b"")
    """The encoded attribute, as long as nobody has changed it."""
    unknown: UnknownFields | None = field(init=False, default=None)
    """Fields that only other releases of the actor's class have."""
    _received: dict[asyncio.Task[Any], Collection[UnknownFields]] = field(init=False, factory=dict)
    """Such fields in what turns that run have received, which may become a part of the attribute."""
    _saving: asyncio.Lock = field(init=False, factory=asyncio.Lock)
    _offered: tuple[bytes | None, bytes] = field(init=False, default=(None, b""))
    """What `_saved` and `_unchanged` become if the transaction of a reminder commits."""

    async def load(self, *, rewrite: bool = False) -> None:
        """Set the attribute to what is stored. Raises StoreError, StateError, OutcomeUnknownError.

        `rewrite`: the next save writes also an unchanged value. Its new version refuses a late save of the activation
        before, which could undo what callers see from now on.
        """
        # The `__init__` of a dataclass assigns the declaration itself, as the default of a field.
        if not isinstance(vars(self.actor).get(self.declared.attribute, self.declared), Persistent):
            raise StateError(
                f"__init__ sets {self.declared.name}, which the stored state would replace: "
                "make the first value the default of a field of a dataclass"
            )
        self._saved = await self.context._load()
        self._set()
        if rewrite and self._saved is not None:
            self._unchanged = b""

    def _set(self) -> None:
        try:
            value = self.declared.decode(self._saved)
            self._unchanged = self.declared.encode_baseline(value, self._saved)
            self.unknown = self.declared.find_unknown_fields(value, self._saved)
        except Exception as error:
            text = _collapse_whitespace(format_error(self.declared.name, error))
            if self.declared.has_current_version(self._saved):
                text += ". If you have changed the class, give `persistent` a higher `version` and an `upgrade`"
            raise StateError(f"the stored state of {self.key} does not fit {self.declared.name}: {text}") from error
        setattr(self.actor, self.declared.attribute, value)

    async def save(self) -> None:
        """Save the attribute if it has changed. Raises StoreError, StateError, OutcomeUnknownError."""
        while True:
            async with self._saving:
                if not self.context._finishing:
                    return await self._save()
            await self.context._resolve_finish()

    async def _save(self) -> None:
        if self.context._deleted:
            return
        encoded = self._encode()
        stored = self._prepare_write(encoded)
        if stored is None:
            return
        try:
            await self.context.save(stored)
        except StoreError:
            if not self.context._deleted:
                raise
        self._saved, self._unchanged = stored, encoded

    def offer(self) -> bytes | None:
        """Return what the transaction of a reminder has to store; None if nothing has changed. Raises StateError."""
        encoded = self._encode()
        stored = self._prepare_write(encoded)
        self._offered = stored or self._saved, encoded
        return stored

    def accept_offer(self, stored: bytes | None) -> bool:
        """Note what the store has after the transaction of a reminder. Returns whether that is what was offered."""
        offered, self._offered = self._offered, (None, b"")
        self._saved = stored
        if stored == offered[0]:
            self._unchanged = offered[1]
        return stored == offered[0]

    def undo(self) -> bool:
        """Undo what has changed since the last save, unless other turns run too. Returns whether it did.

        Raises StateError, and ends the activation, if the class no longer accepts the saved value.
        """
        if self.shared():
            return False
        self.undone += 1
        try:
            self._set()
        except BaseException:
            self.context._end_outdated()
            raise
        return True

    def has_changed(self) -> bool:
        """Whether `save` may write. Raises StateError for a value that cannot be encoded."""
        if self.context._deleted:
            return False
        return self.context._in_doubt or any(self._received.values()) or self._encode() != self._unchanged

    def find_unsaved_unknown(self) -> UnknownFields | None:
        """The unknown fields that the next save gives to the present objects."""
        with suppress(Exception):  # the save reports a state that cannot be stored
            if self.unknown is not None:
                encoded = self._encode()
                value = getattr(self.actor, self.declared.attribute)
                found: UnknownFields | None = self.declared.restore_fields([self.unknown], value, encoded)[1]
                return found
        return None

    def _encode(self) -> bytes:
        value = getattr(self.actor, self.declared.attribute)
        try:
            encoded: bytes = self.declared.encode(value)
        except Exception as error:
            raise self._make_save_error(describe_encoding_error(value, error)) from error
        if problem := find_stray_attribute(value, self.declared.codec.shape):
            raise self._make_save_error(f"`${problem}")
        return encoded

    def _prepare_write(self, encoded: bytes) -> bytes | None:
        """What is to be stored; None if the store has it already. Raises StateError."""
        if encoded != self._unchanged or self.context._in_doubt:
            return self._validate_and_merge(encoded)
        if not any(self._received.values()):
            return None
        stored = self._validate_and_merge(encoded)  # a received object may differ only in fields of a newer release
        return None if stored in (self._saved, encoded) else stored

    def _validate_and_merge(self, encoded: bytes) -> bytes:
        """Add the unknown fields to the encoded attribute. Raises StateError if it would not be loaded as it is."""
        value = getattr(self.actor, self.declared.attribute)
        try:
            self.declared.check(value, encoded, self._unchanged)
            found = [each for received in self._received.values() for each in received]
            if self.unknown is not None:
                found.append(self.unknown)  # last: a received object keeps its own fields, whichever one it replaces
            if found:
                encoded, self.unknown = self.declared.restore_fields(found, value, encoded)
        except Exception as error:  # noqa: BLE001
            cause = None if "`$" in str(error) else error  # a text with the path of the field says all
            raise self._make_save_error(error) from cause
        return encoded

    def _make_save_error(self, problem: Exception | str) -> StateError:
        """The error for a value that would not be loaded as it is."""
        text = _collapse_whitespace(format_error(self.declared.name, problem))
        return StateError(f"{self.declared.name} of {self.key} cannot be saved: {text}")

    async def save_after(
        self, work: Awaitable[Result], received: Collection[UnknownFields], *, follows: bool
    ) -> Result:
        """Await a turn, then save the attribute. If either raises, undo what has changed since the last save, unless
        other turns run too. `received`: unknown fields in what the turn receives, also later.

        `follows`: the turn is an interleaving stream. Its cancellation undoes nothing: such a stream should only
        read, and a reader that leaves must not undo the changes of the actor's background tasks.
        """
        turn = asyncio.current_task()
        if turn is not None:
            self._received[turn] = received
        try:
            result = await work
            self.ending.add(turn)
            await self.save()
        except BaseException as error:
            if follows and isinstance(error, asyncio.CancelledError):
                raise
            try:
                async with self._saving:  # a method that streams beside the turn may be saving what it shows
                    pass
            finally:
                self.undo()
            raise
        finally:
            self.ending.discard(turn)
            if turn is not None:
                self._received.pop(turn, None)
        return result


def _format_type(kind: Any) -> str:
    return kind.__qualname__ if isinstance(kind, type) else repr(kind)


def _collapse_whitespace(text: str) -> str:
    return " ".join(text.split())
