"""The `method` decorator, and `Method`, which encodes and decodes the arguments and results of one."""

import dis
import functools
import inspect
from collections import OrderedDict
from collections.abc import AsyncIterable, AsyncIterator, Callable, Coroutine, Mapping
from datetime import timedelta
from types import FunctionType
from typing import Any, get_args, get_origin, get_type_hints, overload

import msgspec
from attrs import field, frozen

from callboard.host.actor.base import Actor
from callboard.host.actor.envelopes import MESSAGE_ID, take_envelope
from callboard.host.actor.forwarding import forward_unknown_fields, retain_unknown_fields
from callboard.host.common import pydantic_internals
from callboard.host.common.errors import BadCallError, ResultError
from callboard.host.common.frame_marks import Mark, mark
from callboard.host.common.idempotency import KEY_ARGUMENT, Repeats, decode_key, decode_parts
from callboard.host.common.invocation import PAYLOAD_BYTES_MAX
from callboard.host.serialization.encoding import encode, format_error
from callboard.host.serialization.inspection import Path, find_unset_fields, unset_fields
from callboard.host.serialization.paths import has_optional_fields
from callboard.host.serialization.round_trip import Codec, can_encode, describe_encoding_error, make_arguments_encoder
from callboard.host.serialization.type_checks import build_codec, check_plain_defaults
from callboard.host.serialization.type_hints import (
    get_signature,
    get_type_parameters,
    is_subclass,
    resolve_type_arguments,
    substitute,
    unwrap_annotation,
)
from callboard.host.serialization.unknown_fields import STRICT_ARGUMENT, check_declared
from callboard.host.serialization.unset_marks import apply_marks, mark_unset

KEEP_MIN, KEEP_MAX = timedelta(seconds=1), timedelta(days=36_500)
_UNSET = "-unset"
"""An extra entry in encoded arguments: the unset fields of each pydantic model, by its path. Their values are still
sent, because the receiver's release may have other defaults."""
_decode_unset = msgspec.msgpack.Decoder(dict[Path, set[str]]).decode


@frozen
class MethodOptions:
    """Options that `method` attaches to a function, for `ActorType.from_class` to read."""

    interleave: bool
    repeats: Repeats | None
    keep_ms: int


@overload
def method[Function: Callable[..., Coroutine[Any, Any, Any] | AsyncIterator[Any]]](function: Function) -> Function: ...


@overload
def method[Function: Callable[..., Coroutine[Any, Any, Any] | AsyncIterator[Any]]](
    *, interleave: bool = False, idempotent: timedelta | None = None, read_only: bool = False
) -> Callable[[Function], Function]: ...


def method(
    function: Any = None, *, interleave: bool = False, idempotent: timedelta | None = None, read_only: bool = False
) -> Any:
    """Expose an actor method to callers.

    The method must be async, with annotations on all parameters and the result. An async generator annotated as
    `AsyncIterator[Item]` streams its results, which callers read with `async for`.

    Example:
        ```python
        @method(interleave=True)
        async def stop(self) -> None:
            self.stopped = True
        ```

    Args:
        function: The method, when the decorator is used without parentheses.
        interleave: Run the method immediately, concurrently with other turns, for example to stop a long turn or to
            stream updates. It reads the state and its entries as of the latest save, and fails if it changes them.
            Ordinary attributes may change at any `await`. If the method streams, the caller's timeout covers only the
            first result.
        idempotent: Make each call take effect once. The client repeats it if a host, the network or the store fails,
            so the method may run several times, but only one run commits. The answer to a caller's `idempotency_key`
            is kept for this period, of 1 second to 100 years. The class needs a persistent attribute.
        read_only: Interleave, and store nothing: no reminder, no message, and not the defaults of a new actor. The
            client repeats the call after a failure, unless the method streams.

    Returns:
        The method itself, or a decorator if `function` is omitted.

    Raises:
        TypeError: The method is not async, or is idempotent and has an invalid period, interleaves or streams.
    """
    if function is None:
        return functools.partial(method, interleave=interleave, idempotent=idempotent, read_only=read_only)
    if not (inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)):
        raise TypeError(f"{function.__qualname__} is not async: declare it with `async def`")
    if idempotent is None:
        options = MethodOptions(interleave or read_only, Repeats.READ_ONLY if read_only else None, 0)
    elif not (isinstance(idempotent, timedelta) and KEEP_MIN <= idempotent <= KEEP_MAX):
        text = "is not a timedelta of 1 second to 100 years: say how long answers are kept, as in timedelta(hours=24)"
        raise TypeError(f"{function.__qualname__}: idempotent={idempotent!r:.80} {text}")
    elif interleave or read_only or inspect.isasyncgenfunction(function):
        raise TypeError(f"{function.__qualname__} cannot be idempotent, because it interleaves, only reads or streams")
    else:
        options = MethodOptions(False, Repeats.IDEMPOTENT, idempotent // timedelta(milliseconds=1))
    function.__callboard_method__ = options
    return function


@frozen
class Method:
    """A callable actor method, with the codecs for its arguments and result."""

    name: str
    function: Callable[..., Any]
    signature: inspect.Signature
    codecs: Mapping[str, Codec]
    """By parameter name."""
    result: Codec
    """The codec for the result, or for each streamed item."""
    streams: bool = False
    interleaves: bool = False
    repeats: Repeats | None = None
    keep_ms: int = 0
    """How long the answer to a caller's key is kept, or 0 if the method is not idempotent."""
    suspends: bool = field(init=False)
    """Whether the method can suspend. Otherwise it may run in a batch."""
    positional: tuple[str, ...] = field(init=False)
    """Parameters that can be passed positionally."""
    required: frozenset[str] = field(init=False)
    """Parameters without a default."""
    checked: tuple[str, ...] = field(init=False)
    """Parameters whose values may not survive a round trip, even if they match the annotation."""
    takes_objects: bool = field(init=False)
    """Whether arguments may have fields that only another release knows."""
    with_models: frozenset[str] = field(init=False)
    """Parameters that may contain pydantic models."""
    with_dicts: tuple[str, ...] = field(init=False)
    """Parameters that may be given an OrderedDict, whose order msgspec ignores."""
    _encode_values: Callable[[dict[str, Any]], bytes] = field(init=False, eq=False)
    _marks_result: bool = field(init=False)
    _decode_value: Callable[[bytes], Any] = field(init=False, eq=False)

    @_marks_result.default
    def _may_have_unset_fields(self) -> bool:
        return any(map(has_optional_fields, self.result.shape.kinds))

    @_decode_value.default
    def _make_decoder(self) -> Callable[[bytes], Any]:
        decode, shape = self.result.decode, self.result.shape
        return (lambda payload: apply_marks(decode(payload), shape, payload)) if self._marks_result else decode

    @_encode_values.default
    def _make_encoder(self) -> Callable[[dict[str, Any]], bytes]:
        return make_arguments_encoder(self.codecs)

    @suspends.default
    def _suspends(self) -> bool:
        return _awaits(self.function)

    @with_dicts.default
    def _with_dicts(self) -> tuple[str, ...]:
        shapes = {name: codec.shape.find_member({}) for name, codec in self.codecs.items()}
        return tuple(name for name, shape in shapes.items() if is_subclass(shape.kind, Mapping))

    @with_models.default
    def _with_models(self) -> frozenset[str]:
        return frozenset(
            name for name, codec in self.codecs.items() if any(map(pydantic_internals.is_model, codec.shape.kinds))
        )

    @positional.default
    def _positional(self) -> tuple[str, ...]:
        return tuple(each.name for each in self._list_parameters() if each.kind is each.POSITIONAL_OR_KEYWORD)

    @required.default
    def _required(self) -> frozenset[str]:
        return frozenset(each.name for each in self._list_parameters() if each.default is each.empty)

    @checked.default
    def _checked(self) -> tuple[str, ...]:
        return tuple(name for name, codec in self.codecs.items() if codec.needs_check)

    @takes_objects.default
    def _takes_objects(self) -> bool:
        return any(codec.has_objects for codec in self.codecs.values())

    @property
    def is_sendable(self) -> bool:
        """Whether a message may run this method."""
        return self._find_send_problem() is None

    def _list_parameters(self) -> list[inspect.Parameter]:
        return list(self.signature.parameters.values())[1:]

    @mark(Mark.CHECKS_VALUE)
    def encode_arguments(
        self, arguments: tuple[Any, ...], keywords: dict[str, Any], bytes_max: int | None = None
    ) -> bytes:
        """Encode a call's arguments, or raise BadCallError if they do not match the signature.

        Returns:
            The payload. The caller must refuse one above `bytes_max`, which is unchecked because checks copy it.
        """
        values: dict[str, Any] = {}
        try:
            values = self._bind(arguments, keywords)
            for each in self.with_dicts:
                if isinstance(values.get(each), OrderedDict):
                    values[each] = dict(values[each])
            payload = self._encode_values(values)
        except Exception as error:  # noqa: BLE001  # application classes may raise anything during encoding
            name = next((name for name, value in values.items() if not can_encode(value)), None)
            raise self._make_argument_error(
                name, error if name is None else describe_encoding_error(values[name], error)
            ) from None
        if bytes_max is not None and len(payload) > bytes_max:
            return payload
        for name in self.checked:
            try:
                if name in values and not self.codecs[name].is_exact(values[name]):
                    self.codecs[name].check(values[name])
            except BaseException as error:  # noqa: BLE001  # as in `decode_arguments`: a class may raise SystemExit
                raise self._make_argument_error(name, error) from None
        return self._add_field_details(values, payload) if self.takes_objects else payload

    def _add_field_details(self, values: dict[str, Any], payload: bytes) -> bytes:
        """Add unknown fields and the names of unset fields to encoded arguments."""
        parts: dict[str, Any] = decode_parts(payload)
        for name, value in values.items():
            if self.codecs[name].has_objects:
                parts[name] = msgspec.Raw(forward_unknown_fields(value, bytes(parts[name]), self.codecs[name]))
        if self.with_models and (unset := find_unset_fields(self._select_with_models(values))):
            parts[_UNSET] = unset
        return encode(parts)

    def _select_with_models(self, values: dict[str, Any]) -> dict[str, Any]:
        return {name: value for name, value in values.items() if name in self.with_models}

    def record_unknown_fields(self, arguments: dict[str, Any], payload: bytes) -> None:
        """Remember the unknown fields of arguments, which were decoded from `payload`."""
        parts = decode_parts(payload)
        for name, value in arguments.items():
            retain_unknown_fields(value, bytes(parts[name]), self.codecs[name])

    def _make_argument_error(self, name: str | None, error: BaseException | str) -> BadCallError:
        """Build the error for the invalid argument `name`, or for the whole argument list if it is None."""
        method_name = self.function.__qualname__
        if name is None:
            return BadCallError(f"{method_name}: {error}{_format_decorator_hint(self.function)}")
        return BadCallError(f"argument {name} of {method_name}: {format_error(name, error)}")

    def _bind(self, arguments: tuple[Any, ...], keywords: dict[str, Any]) -> dict[str, Any]:
        """Map arguments to parameter names, or raise TypeError if they do not match the signature."""
        values, given = {}, 0
        for name in self.positional[: len(arguments)]:  # costs half of `dict(zip(...))`
            values[name] = arguments[given]
            given += 1
        if keywords or not len(arguments) == given == len(self.codecs):
            values |= keywords
            fits = self.required <= values.keys() <= self.codecs.keys()
            if not fits or len(values) != len(arguments) + len(keywords):
                self.signature.bind(None, *arguments, **keywords)  # raises a descriptive TypeError
        return values

    @mark(Mark.CHECKS_VALUE)
    # @spec: tla/stores/Receipts.tla::Reject
    def decode_arguments(self, payload: bytes) -> dict[str, Any]:
        """Decode a call's arguments, or raise BadCallError if they do not match the annotations."""
        name = message = key = None
        try:
            values: dict[str, Any] = decode_parts(payload)
            unset = _decode_unset(values.pop(_UNSET)) if _UNSET in values else None
            if values.keys() != self.codecs.keys():
                if MESSAGE_ID in values:
                    message = take_envelope(values)
                elif KEY_ARGUMENT in values:
                    key = decode_key(values.pop(KEY_ARGUMENT))
                if STRICT_ARGUMENT in values:
                    del values[STRICT_ARGUMENT]
                    for name in filter(self.codecs.__contains__, values):
                        check_declared(bytes(values[name]), self.codecs[name])
                    name = None
                self._bind((), values)
            for name, value in values.items():
                values[name] = self.codecs[name].decode(value)
            if unset:
                unset_fields(self._select_with_models(values), unset)
        except BaseException as error:  # noqa: BLE001  # invalid UTF-8, excessive nesting, application validators
            raise self._make_argument_error(name, error) from None
        if message is not None:
            self.check_sendable()  # the sender may have another release of this class
            values[MESSAGE_ID] = message
        elif key is not None:
            if not self.keep_ms:
                text = f"{self.function.__qualname__} takes no idempotency_key: it is not `idempotent`"
                raise BadCallError(f"{text}. Declare it so, or pass `idempotency_key=None` if a repeat is harmless")
            values[KEY_ARGUMENT] = key
        return values

    def check_sendable(self) -> None:
        """Raise BadCallError unless a message may run this method."""
        if problem := self._find_send_problem():
            raise BadCallError(f"{self.function.__qualname__} cannot receive a message, because it {problem}")

    def _find_send_problem(self) -> str | None:
        if self.streams:
            return "streams its results, which nobody would read"
        if self.interleaves:
            return "interleaves, so its attempts could overlap"
        if self.result.shape.kind is not type(None):
            return "returns a value, which nobody would receive: declare it with `-> None`"
        return None

    @mark(Mark.CHECKS_VALUE)
    def encode_result(self, result: Any, bytes_max: int = PAYLOAD_BYTES_MAX) -> bytes:
        """Encode a result, or raise ResultError if it does not match the annotation or exceeds `bytes_max`."""
        try:
            result = dict(result) if isinstance(result, OrderedDict) else result
            own = payload = self.result.encode(result)
        except Exception as error:
            raise self._make_result_error(describe_encoding_error(result, error)) from error
        try:
            if self.result.has_objects:
                payload = forward_unknown_fields(result, own, self.result)
                if self._marks_result:
                    payload = mark_unset(result, self.result.shape, payload)
            if len(payload) > bytes_max:
                raise ValueError(f"{len(payload)} bytes; the limit is {bytes_max}")
            if self.result.is_exact(result):
                return payload
            if self.result.needs_check:
                self.result.check(result, own)
            else:
                self.result.decode(own)
        except Exception as error:
            raise self._make_result_error(error) from error
        return payload

    @mark(Mark.CHECKS_VALUE)
    def decode_result(self, payload: bytes) -> Any:
        """Decode a result, or raise ResultError if it does not match the annotation."""
        try:
            return self._decode_value(payload)
        except Exception as error:
            raise self._make_result_error(error) from error

    def _make_result_error(self, problem: Exception | str) -> ResultError:
        return ResultError(f"result of {self.function.__qualname__}: {format_error('result', problem)}")


def _awaits(function: Any) -> bool:
    """Whether a function may suspend. `await`, `async with` and `async for` all compile to YIELD_VALUE."""
    if type(function) is not FunctionType or not function.__code__.co_flags & inspect.CO_COROUTINE:
        return True  # a generator, a proxy, compiled code, or a wrapper that returns another function's coroutine
    if "YIELD_VALUE" not in dis.opmap:  # bytecode can change with any Python release; suspending is the safe answer
        return True
    # An instruction has two bytes, and `co_code` is not specialized. `dis.get_instructions` is far slower.
    return dis.opmap["YIELD_VALUE"] in function.__code__.co_code[::2]


def inspect_method(actor_class: type[Actor], name: str, function: Callable[..., Any], mark: MethodOptions) -> Method:
    """Build a `Method` from a function's signature, or raise TypeError if it is unsupported."""
    title = function.__qualname__
    signature = get_signature(function)
    try:
        hints = get_type_hints(function, localns=get_type_parameters(actor_class) or None, include_extras=True)
    except NameError as error:
        raise TypeError(f"{title}: {error}; names in annotations must be defined at module level") from None
    if not signature.parameters:
        raise TypeError(f"{title} has no parameter `self`")
    parameters = list(signature.parameters.values())[1:]
    advice = ""
    if function.__name__ != name:
        advice = f"; the decorator of {actor_class.__qualname__}.{name} needs functools.wraps"
    for parameter in parameters:
        if parameter.kind not in {parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY}:
            raise TypeError(f"{title}: `{parameter}` cannot be passed by name{advice}")
    if not pydantic_internals.validates_calls(function):  # `validate_call` applies a `Field` itself
        check_plain_defaults(title, signature)
    missing = [each.name for each in parameters if each.name not in hints]
    if missing or "return" not in hints:
        advice = _format_decorator_hint(function) if missing else advice
        raise TypeError(f"{title} needs annotations for {', '.join(missing) or 'its result'}{advice}")
    streams = inspect.isasyncgenfunction(function)
    returned, _ = unwrap_annotation(hints["return"])
    if streams != is_subclass(get_origin(returned) or returned, AsyncIterable) and returned is not Any:
        lacking = (
            "the result AsyncIterator[...], because it has `yield`" if streams else "`yield` to stream its results"
        )
        raise TypeError(f"{title} needs {lacking}")
    if streams:
        hints["return"] = (*get_args(returned), Any)[0]
    types = resolve_type_arguments(actor_class)[next(base for base in actor_class.__mro__ if name in vars(base))]
    codecs = {}
    for key in (*(each.name for each in parameters), "return"):
        try:
            codecs[key] = build_codec(substitute(hints[key], types))
        except Exception as error:
            what, advice = ("its result", "") if key == "return" else (key, _format_decorator_hint(function))
            raise TypeError(f"{title}: {what} cannot be serialized: {error}{advice}") from error
    result = codecs.pop("return")
    return Method(name, function, signature, codecs, result, streams, mark.interleave, mark.repeats, mark.keep_ms)


def _format_decorator_hint(function: Callable[..., Any]) -> str:
    """Return a hint for parameter errors if a decorator may be hiding the real signature."""
    if not hasattr(function, "__wrapped__") or hasattr(function, "__signature__"):
        return ""
    return "; if its decorator adds or removes an argument, give the wrapper a `__signature__` with what callers pass"
