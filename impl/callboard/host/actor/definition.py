"""Actors as applications write them: classes with methods, one instance for each id, one turn at a time.

    class Cart(Actor):
        async def on_activate(self) -> None:
            stored = await self.context.load()
            self.items = json.loads(stored) if stored else {}

        @method
        async def add(self, sku: str, quantity: int = 1) -> int: ...

Arguments and results travel as msgpack by their annotations (everything that msgspec converts, and pydantic's models),
also within one process: what a caller passes is always a copy.
"""

from __future__ import annotations

import asyncio
import contextvars
import functools
import inspect
import sys
from collections.abc import AsyncIterable, AsyncIterator, Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from enum import StrEnum
from typing import TYPE_CHECKING, Any, ClassVar, TypeVar, cast, get_args, get_origin, get_type_hints, overload

import msgspec
from attrs import define, field, frozen

from callboard.host.actor import notebooks
from callboard.host.actor.state import TOO_EARLY, Persistent, PersistentAttribute
from callboard.host.common.errors import BadCallError, ResultError
from callboard.host.common.validation import name_problem, number_problem
from callboard.host.serialization.encoding import encode, encode_message, text_about
from callboard.host.serialization.round_trip import Codec, can_encode, encoding_problem
from callboard.host.serialization.type_checks import check_plain_defaults, checked_codec
from callboard.host.serialization.type_hints import bare_type, is_a, substituted, type_arguments, type_parameters
from callboard.host.serialization.unknown_fields import UnknownFields, unknown_fields, with_unknown
from callboard.host.stores.base import ActorKey

if TYPE_CHECKING:
    from callboard.host.runtime.activation import ActorContext  # which imports this module

RECEIVED_MAX = 1_000
"""Arguments and results with unknown fields that a turn remembers, the last ones."""
PAYLOAD_BYTES_MAX = 1024 * 1024
"""The size of the encoded arguments of one call, and of its encoded result, unless `CallSettings` say otherwise."""

_decode_parts = msgspec.msgpack.Decoder(dict[str, msgspec.Raw]).decode
"""Takes encoded arguments apart."""

_HOOKS = {"on_activate": ("self",), "on_deactivate": ("self", "reason"), "on_reminder": ("self", "name", "payload")}
"""The methods that hosts call, with their parameters."""

Function = TypeVar("Function", bound=Callable[..., Coroutine[Any, Any, Any] | AsyncIterator[Any]])


class DeactivationReason(StrEnum):
    """Why an activation ends."""

    IDLE = "idle"
    """The actor had no turn for its idle timeout."""
    MOVED = "moved"
    """The cluster has given the actor to another host."""
    LEASE = "lease"
    """No leader has renewed the host's lease. Only metrics have this reason: the host skips `on_deactivate`."""
    LEAVING = "leaving"
    """The host leaves the cluster."""
    STORE = "store"
    """An access to the store or the undoing of a turn failed, so that the actor's memory may differ from the store."""
    REQUESTED = "requested"
    """The actor asked for it, or deleted its state."""


class _MissingContext:
    """Stands for `Actor.context` until the host sets it, and says why it is missing."""

    def __get__(self, instance: object | None, owner: type) -> Any:
        if instance is None:
            return self
        raise AttributeError(f"{owner.__name__}.context is not set yet: {TOO_EARLY}")


class Actor:
    """Base of all actor classes. The host creates the instances, without arguments."""

    type_name: ClassVar[str] = ""
    """The name of the actor type, under which its state is stored; by default that of the class. Subclasses do not
    inherit it."""
    reentrant: ClassVar[bool] = False
    """Whether a call that comes back to this actor may run within the turn that waits for it. Else it fails."""
    reentrancy_depth_max: ClassVar[int] = 32
    """A chain of more calls than this cannot come back to a reentrant actor: it raises ReentrancyError."""
    idle_timeout_ms: ClassVar[int] = 600_000
    """The host deactivates an actor that has had no call or reminder for this time."""
    mailbox_max: ClassVar[int] = 1000
    """How many calls may wait for their turn, and how many interleaving ones may run. Further ones raise BusyError."""
    context: ActorContext = cast("ActorContext", _MissingContext())

    async def on_activate(self) -> None:
        """Called before the first method. If it raises, the activation ends and the call fails.

        Each turn of the activation begins with the context variables that this hook has set.
        """

    async def on_deactivate(self, reason: DeactivationReason) -> None:
        """Called as the last turn, unless the host has lost its lease: another host may serve the actor by then.

        `context.save` raises StoreError here if the last access to the stored state failed: the actor's memory may
        differ from the store, and must not replace it.
        """

    async def on_reminder(self, name: str, payload: bytes) -> None:
        """Called as a turn when a reminder is due. If it raises, it is called again after a pause.

        `self.context.due` is the time for which the reminder comes, `self.context.attempt` the number of this attempt.
        """
        raise NotImplementedError(f"{type(self).__name__} has no on_reminder")

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        for name in _HOOKS:
            if not inspect.iscoroutinefunction(getattr(cls, name)):
                raise TypeError(f"{cls.__qualname__}.{name} is not async: methods of actors are")
        notebooks.class_defined(cls)


@frozen
class _Mark:
    """The options of a method, which `method` stores at the function for `ActorType.of`."""

    interleave: bool


@overload
def method(function: Function) -> Function: ...


@overload
def method(*, interleave: bool = False) -> Callable[[Function], Function]: ...


def method(function: Any = None, *, interleave: bool = False) -> Any:
    """Make a method callable from outside. It must be `async`, with every argument and the result annotated.

    An `async def` with `yield`, annotated as AsyncIterator[Item], streams its results: callers write `async for`.

    `interleave`: the method begins at once, also while a turn runs, and turns do not wait for it: for a "stop" button,
    or to stream news to readers. Attributes that both use may change at each `await`.
    """
    if function is None:
        return functools.partial(method, interleave=interleave)
    if not (inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)):
        raise TypeError(f"{function.__qualname__} is not async: methods of actors are")
    function.__callboard_method__ = _Mark(interleave)
    return function


@frozen
class Method:
    """One callable method with its types. `streams`: it yields any number of results. `interleaves`: see `method`."""

    name: str
    function: Callable[..., Any]
    signature: inspect.Signature
    codecs: Mapping[str, Codec]
    """Of all parameters."""
    result: Codec
    """Of the result, or of each one that is streamed."""
    streams: bool = False
    interleaves: bool = False
    positional: tuple[str, ...] = field(init=False)
    """Parameters that can be given without their names."""
    required: frozenset[str] = field(init=False)
    """Parameters without a default."""
    checked: tuple[str, ...] = field(init=False)
    """Parameters whose arguments may come back as others, although they fit the annotation."""
    takes_objects: bool = field(init=False)
    """Whether arguments may have fields that only another release knows."""

    @positional.default
    def _positional(self) -> tuple[str, ...]:
        return tuple(each.name for each in self._parameters() if each.kind is each.POSITIONAL_OR_KEYWORD)

    @required.default
    def _required(self) -> frozenset[str]:
        return frozenset(each.name for each in self._parameters() if each.default is each.empty)

    @checked.default
    def _checked(self) -> tuple[str, ...]:
        return tuple(name for name, codec in self.codecs.items() if codec.needs_check)

    @takes_objects.default
    def _takes_objects(self) -> bool:
        return any(codec.has_objects for codec in self.codecs.values())

    def _parameters(self) -> list[inspect.Parameter]:
        return list(self.signature.parameters.values())[1:]

    def encode_arguments(self, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> bytes:
        """Raises BadCallError if they do not fit."""
        values: dict[str, Any] = {}
        try:
            values = self._bound(arguments, keywords)
            payload = encode_message(values)
        except Exception as error:  # noqa: BLE001  # also what classes of the application raise when they are encoded
            name = next((name for name, value in values.items() if not can_encode(value)), None)
            raise self._refusal(name, error if name is None else encoding_problem(values[name], error)) from None
        for name in self.checked:
            try:
                if name in values:
                    self.codecs[name].check(values[name])
            except BaseException as error:  # noqa: BLE001  # as in `decode_arguments`: a class may raise SystemExit
                raise self._refusal(name, error) from None
        return _passed_on(values, payload, self.decode_arguments) if self.takes_objects else payload

    def _refusal(self, name: str | None, error: BaseException | str) -> BadCallError:
        """The error of a call whose argument `name`, or all of whose arguments together, do not fit."""
        method_name = self.function.__qualname__
        if name is None:
            return BadCallError(f"{method_name}: {error}{_about_decorator(self.function)}")
        return BadCallError(f"argument {name} of {method_name}: {text_about(name, error)}")

    def _bound(self, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> dict[str, Any]:
        """Arguments by the names of their parameters. Raises TypeError if they do not fit the signature."""
        values, given = {}, 0
        for name in self.positional[: len(arguments)]:  # costs half of `dict(zip(...))`
            values[name] = arguments[given]
            given += 1
        if keywords or not len(arguments) == given == len(self.codecs):
            values |= keywords
            fits = self.required <= values.keys() <= self.codecs.keys()
            if not fits or len(values) != len(arguments) + len(keywords):
                self.signature.bind(None, *arguments, **keywords)  # which says what is wrong
        return values

    def decode_arguments(self, payload: bytes) -> dict[str, Any]:
        """Raises BadCallError if they do not fit the annotations."""
        name = None
        try:
            values: dict[str, Any] = _decode_parts(payload)
            if values.keys() != self.codecs.keys():
                self._bound((), values)
            for name, value in values.items():
                values[name] = self.codecs[name].decode(value)
        except BaseException as error:  # noqa: BLE001  # text that is no UTF-8, too deep a nesting, classes that refuse
            raise self._refusal(name, error) from None
        return values

    def encode_result(self, result: Any, bytes_max: int = PAYLOAD_BYTES_MAX) -> bytes:
        """Raises ResultError if the caller could not decode it by the annotation, or does not accept so many bytes."""
        try:
            own = payload = encode_message(result)
        except Exception as error:
            raise self._result_error(encoding_problem(result, error)) from error
        try:
            if self.result.has_objects:
                payload = _passed_on(result, own, self.result.decode, is_result=True)
            if len(payload) > bytes_max:
                raise ValueError(f"{len(payload)} bytes; the limit is {bytes_max}")
            if self.result.needs_check:
                self.result.check(result, own)
            else:
                self.result.decode(own)
        except Exception as error:
            raise self._result_error(error) from error
        return payload

    def decode_result(self, payload: bytes) -> Any:
        """Raises ResultError if it does not fit the annotation."""
        try:
            return self.result.decode(payload)
        except Exception as error:
            raise self._result_error(error) from error

    def _result_error(self, problem: Exception | str) -> ResultError:
        return ResultError(f"result of {self.function.__qualname__}: {text_about('result', problem)}")


@define
class ActorType:
    """An actor class with its callable methods."""

    name: str
    actor_class: type[Actor]
    methods: dict[str, Method] = field(factory=dict)
    persistent: Persistent | None = None

    @property
    def has_reminders(self) -> bool:
        """Whether the class has its own `on_reminder`."""
        return self.actor_class.on_reminder is not Actor.on_reminder

    @classmethod
    def of(cls, actor_class: type[Actor]) -> ActorType:
        """Raises TypeError for a class that no host can run."""
        _check_class(actor_class)
        made = cls(type_name(actor_class), actor_class)
        for name in dir(actor_class):
            function = None if name == "__annotations__" else getattr(actor_class, name, None)  # see `_signature`
            if not inspect.isroutine(function):
                continue
            mark: _Mark | None = getattr(function, "__callboard_method__", None)
            if mark is None:
                if any(getattr(vars(base).get(name), "__callboard_method__", None) for base in actor_class.__mro__):
                    raise TypeError(f"{function.__qualname__} overrides a method and needs @method too")
                continue
            if isinstance(inspect.getattr_static(actor_class, name), staticmethod | classmethod):
                raise TypeError(f"{function.__qualname__} is a static or class method: calls run in one actor")
            made.methods[name] = _method(actor_class, name, function, mark)
        declared = [each for _, each in inspect.getmembers_static(actor_class) if isinstance(each, Persistent)]
        if len(declared) > 1:
            names = ", ".join(each.name for each in declared)
            raise TypeError(
                f"{actor_class.__qualname__} has {len(declared)} persistent attributes: {names}. Put all into one class"
            )
        if declared and declared[0].attribute == "context":
            raise TypeError(f"{declared[0].name}: the host sets `context`; give the persistent attribute another name")
        if declared:
            made.persistent = declared[0].with_types(type_arguments(actor_class).get(declared[0].owner, {}))
            return made
        for hidden in (each for base in actor_class.__mro__ for each in vars(base).values()):
            if isinstance(hidden, Persistent):
                raise TypeError(f"{actor_class.__qualname__} overrides {hidden.name}, which would then not be stored")
        for parameter in _signature(actor_class).parameters.values():
            if isinstance(parameter.default, Persistent):  # attrs and slots take the defaults of fields off the class
                raise TypeError(
                    f"{actor_class.__qualname__}.{parameter.name} became a field of the class, which no host would "
                    f"load: write `{parameter.name} = persistent(...)` without an annotation"
                )
        return made


def _signature(function: Callable[..., Any]) -> inspect.Signature:
    """Python 3.14 evaluates annotations when they are read, and some have names that exist only for type checkers."""
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    return inspect.signature(function)


def _method(actor_class: type[Actor], name: str, function: Callable[..., Any], mark: _Mark) -> Method:
    """Read the signature of a method. Raises TypeError if no call could fit it."""
    title, signature = function.__qualname__, _signature(function)
    try:
        hints = get_type_hints(function, localns=type_parameters(actor_class) or None, include_extras=True)
    except NameError as error:
        raise TypeError(f"{title}: {error}; annotations need names of their module") from None
    if not signature.parameters:
        raise TypeError(f"{title} has no parameter `self`")
    parameters = list(signature.parameters.values())[1:]
    advice = ""
    if function.__name__ != name:
        advice = f"; the decorator of {actor_class.__qualname__}.{name} needs functools.wraps"
    for parameter in parameters:
        if parameter.kind not in {parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY}:
            raise TypeError(f"{title}: `{parameter}` has no name by which a call could pass it{advice}")
    if not hasattr(function, "raw_function"):  # pydantic's `validate_call` applies a `Field` itself
        check_plain_defaults(title, signature)
    missing = [each.name for each in parameters if each.name not in hints]
    if missing or "return" not in hints:
        advice = _about_decorator(function) if missing else advice
        raise TypeError(f"{title} needs annotations for {', '.join(missing) or 'its result'}{advice}")
    streams = inspect.isasyncgenfunction(function)
    returned, _ = bare_type(hints["return"])
    if streams != is_a(get_origin(returned) or returned, AsyncIterable) and returned is not Any:
        lacking = (
            "the result AsyncIterator[...], because it has `yield`" if streams else "`yield` to stream its results"
        )
        raise TypeError(f"{title} needs {lacking}")
    if streams:
        hints["return"] = (*get_args(returned), Any)[0]
    types = type_arguments(actor_class)[next(base for base in actor_class.__mro__ if name in vars(base))]
    codecs = {}
    for key in (*(each.name for each in parameters), "return"):
        try:
            codecs[key] = checked_codec(substituted(hints[key], types))
        except Exception as error:
            what, advice = ("its result", "") if key == "return" else (key, _about_decorator(function))
            raise TypeError(f"{title}: {what} cannot travel: {error}{advice}") from error
    result = codecs.pop("return")
    return Method(name, function, signature, codecs, result, streams, mark.interleave)


def _about_decorator(function: Callable[..., Any]) -> str:
    """Advice for an error about the parameters of a method, if a decorator hides which ones callers have to pass."""
    if not hasattr(function, "__wrapped__") or hasattr(function, "__signature__"):
        return ""
    return "; if its decorator adds or takes an argument, give the wrapper a `__signature__` with what callers pass"


def _check_class(actor_class: object) -> None:
    """Raises TypeError for what is no actor class, or has attributes that no host can use."""
    if (generic := get_origin(actor_class)) is not None:
        raise TypeError(f"{actor_class} is no class: write `class My{generic.__name__}({generic.__name__}[...])`")
    if not isinstance(actor_class, type) or not issubclass(actor_class, Actor) or actor_class is Actor:
        raise TypeError(f"{actor_class!r:.80} is no class that extends Actor")
    name = actor_class.__qualname__
    problems = [name_problem(f"{name}.type_name", type_name(actor_class))]
    for attribute, least in (("reentrancy_depth_max", 0), ("idle_timeout_ms", 0), ("mailbox_max", 0)):
        problems.append(number_problem(f"{name}.{attribute}", getattr(actor_class, attribute), least))
    for problem in filter(None, problems):
        raise TypeError(problem)
    for hook, parameters in _HOOKS.items():
        try:
            _signature(getattr(actor_class, hook)).bind(*parameters)
        except TypeError:
            raise TypeError(f"{name}.{hook} needs the parameters ({', '.join(parameters)})") from None
    try:
        _signature(actor_class).bind()
    except TypeError as error:
        raise TypeError(f"{name}: hosts make instances without arguments: {error}") from None


def type_name(actor_class: type[Actor]) -> str:
    """The name of the actor type."""
    return vars(actor_class).get("type_name") or actor_class.__name__


def actor_types(actor_classes: Iterable[type[Actor]]) -> dict[str, ActorType]:
    """Actor types by name. Raises TypeError for a class that no host can run, and for two classes of one name."""
    if isinstance(actor_classes, type):
        raise TypeError(f"actors: {actor_classes.__qualname__} is one class, where a list of them is needed")
    kinds: dict[str, ActorType] = {}
    for actor_class in actor_classes:
        kind = ActorType.of(actor_class)
        if inspect.isabstract(actor_class):
            names = ", ".join(sorted(vars(actor_class)["__abstractmethods__"]))
            raise TypeError(f"{actor_class.__qualname__} is abstract, so that no host can run it: it lacks {names}")
        other = kinds.setdefault(kind.name, kind).actor_class
        if other is not actor_class:
            names = " and ".join(f"{each.__module__}.{each.__qualname__}" for each in (other, actor_class))
            raise TypeError(f"two actor classes are named {kind.name}: {names}; give one a `type_name`")
    return kinds


def _passed_on(value: Any, payload: bytes, decode: Callable[[bytes], Any], *, is_result: bool = False) -> bytes:
    """Return `payload`, the encoding of a value that a turn sends, with the unknown fields that came with its objects
    from a newer release."""
    turn = turn_of_task()
    if turn is None:
        return payload
    found = turn.received
    if turn.attribute is not None and (stored := turn.attribute.unknown) is not None:
        found = [*found, stored]
        # Arguments skip `unsaved_unknown`: it costs as much as a save, and a turn may make thousands of calls.
        if is_result and stored.may_inherit(value, payload) and (unsaved := turn.attribute.unsaved_unknown()):
            found.append(unsaved)
    return encode(with_unknown(value, payload, found, decode, is_state=False)) if found else payload


@frozen
class Chain:
    """The calls that led to a call: each was made in the turn of the one before."""

    chain_id: str = ""
    depth: int = 0
    path: tuple[str, ...] = ()
    """"type/id" of the actors whose turns wait for this call, outermost first."""


NO_CHAIN = Chain()


SAVE_GRACE_MS = 1_000
"""How long the save at the end of a turn goes on when its caller waits no more. A cancelled save makes the next one
slower: under steady load each waiting call would then be cancelled in its save, for as long as the load lasts."""


@define(eq=False)
class Turn:
    """One turn of an actor, for a call, timer or reminder. Calls made in it continue its chain and end at its deadline.

    `method`: its name, or "timer", or "reminder". `chain`: to which the turn's call belongs.
    `deadline_ms`: of that call, on the host's clock; None for timers, reminders, and cancelled turns.
    """

    key: ActorKey
    method: str
    chain: Chain = NO_CHAIN
    deadline_ms: int | None = None
    trace_context: Mapping[str, str] | None = None
    """By which the turn continues the trace of its call."""
    which: str = ""
    """A space and the name of the timer or reminder. Metrics leave this name out."""
    since_ms: int = 0
    """When the turn began."""
    stepped_ms: int = 0
    """When the turn last ended or began to wait."""
    reply: asyncio.Future[Any] = field(init=False)
    """What the caller awaits, from when the turn's task is made until it ends."""
    result: Any = b""
    """What the caller gets if the turn succeeds."""
    task: asyncio.Task[None] | None = None
    """Runs the turn."""
    began: bool = False
    """The method may have run."""
    is_late: bool = False
    """The method interleaves, and began when its actor had moved and only other interleaving methods still ran."""
    cancelled: bool = False
    """The host has cancelled the turn. Code of the actor may cancel the turn's task too, which counts as a failure."""
    lease_ends: bool = False
    """The host has cancelled all turns, because its lease is about to end or it stops."""
    over: bool = False
    """The turn has ended, or its caller gave up before the method began: then the method must not begin."""
    handled: bool = False
    """`on_reminder` or a method that streams has returned, and the turn only stores the outcome."""
    timer: asyncio.TimerHandle | None = None
    """Ends the caller's wait at the deadline, or logs the long turn of an actor's timer."""
    attribute: PersistentAttribute | None = None
    received: list[UnknownFields] = field(factory=list)
    """Fields that this release does not know, in the arguments and in results of calls."""

    @property
    def name(self) -> str:
        """Of actor and method, for messages."""
        return f"{self.key}.{self.what}"

    @property
    def what(self) -> str:
        """The method, or the timer or reminder with its name, for messages."""
        return self.method + self.which

    @property
    def is_timer(self) -> bool:
        """Whether the turn runs the callback of a timer."""
        return self.method == "timer" and bool(self.which)

    @property
    def is_saving(self) -> bool:
        """Whether the method has returned, and the turn only saves its change."""
        return self.began and self.attribute is not None and self.task in self.attribute.ending

    def chain_of_calls(self, token: Callable[[], str]) -> Chain:
        """The chain to which the calls of this turn belong. `token` names a new one."""
        if not self.chain.chain_id:
            self.chain = Chain(token())
        path = (*self.chain.path, f"{self.key.actor_type}/{self.key.actor_id}")
        return Chain(self.chain.chain_id, self.chain.depth + 1, path)

    def receive(self, value: Any, payload: bytes, decode: Callable[[bytes], Any]) -> None:
        """Remember the unknown fields in arguments or in a result: the turn may store them or pass them on."""
        with suppress(ValueError):  # of a Struct that is sent as an array, what is unknown has no name
            unknown = unknown_fields(value, payload, decode, is_state=False)
            if unknown is not None:
                self.received.append(unknown)
                del self.received[:-RECEIVED_MAX]

    def cancel(self) -> None:
        """Cancel the turn. Calls by which it cleans up have deadlines of their own."""
        self.deadline_ms, self.cancelled = None, True
        if self.task is not None:
            self.task.cancel()
        else:
            self.over = True  # asyncio would drop a task that has not run yet, and the turn would never end

    def give_up(self) -> None:
        """The caller waits no more: cancel the method, or do not begin it. `on_activate` goes on, since the actor's
        next call needs it as well. The save after the method has SAVE_GRACE_MS more."""
        if not self.began:
            self.over = True
        elif self.is_saving:
            self.stop_timer()
            self.timer = asyncio.get_running_loop().call_later(SAVE_GRACE_MS / 1000, self.cancel)
        elif not self.cancelled:  # a second cancellation would break off the method's `finally`
            self.cancel()

    def extend(self, deadline_ms: int) -> bool:
        """Move the deadline, when the turn streams a result. Returns whether the caller still waits."""
        if self.reply.done():
            return False
        self.deadline_ms = deadline_ms
        self.stop_timer()
        return True

    def stop_timer(self) -> None:
        """Cancel the timer. The next wait of the turn starts another one, if the turn has a deadline."""
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None


_current_turn: contextvars.ContextVar[Turn | None] = contextvars.ContextVar("callboard_turn", default=None)


enter_turn = _current_turn.set
"""Notes that this task, and the tasks that it starts, run for a turn."""
turn_of_task = _current_turn.get
"""Returns the turn that this task runs for, or that started it. None outside of actors."""
