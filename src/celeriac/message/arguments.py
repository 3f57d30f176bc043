"""Finds a named argument among those of a task's message.

A message has no names for its positional arguments, so they come from the task's code. That code can have several
layers: the `__call__` of base classes, decorators, and the function. A layer that takes `*args` can add or remove
leading arguments, as in `function(session, *args)`, which moves the parameters of every layer beneath it.

A position is certain only if each layer above visibly passes its `*args` on. Likewise, an argument that the message
lacks is certainly omitted only if no layer reads the others, from which it could supply that one. Anything else is a
guess, and `distinguishing_arguments` keeps a wrong guess from merging different calls.

Do not teach this module further shapes of code. For those, a policy states `key_position`, which the functions here
take as `position`, and prefer to whatever they read.

Layers are read from the task's class. Celery, Celeriac and tracers replace `task.run` in some processes and not in
others, and their wrappers copy a `__signature__` that still includes `self`.
"""

import ast
import inspect
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache, wraps
from inspect import Parameter, Signature
from textwrap import dedent
from types import FunctionType
from typing import Any, NamedTuple, Protocol
from weakref import WeakKeyDictionary

from celery.local import Proxy

from celeriac.internals.annotations import signature_of
from celeriac.internals.celery import unproxy

#: The call does not have the argument, and the task has no default for it.
OMITTED = sentinel("OMITTED")
_POSITIONAL = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
_VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
#: Closures can refer to each other.
_MAX_LAYERS = 50
#: The wrappers of these packages keep every argument in its place, although their source does not show that.
_TRANSPARENT_PACKAGES = ("celery", "celeriac", "pydantic", "tenacity")
#: Those of them that validate arguments, and so replace the aliases of parameters and fields.
_RENAMING_PACKAGES = ("celery", "pydantic")
_CACHED_FUNCTION = type(lru_cache(len))
_ALL = sys.maxsize


class _Arrival(NamedTuple):
    """How a message's arguments reach a layer.

    Attributes:
        added: The number of arguments that precede the positional ones.
        rearranged: How many of the first ones may have changed places.
        may_be_shifted: Whether unread code has passed them on, and may have put more before them.
        may_be_read: Whether a wrapper may have done more with any argument than to pass it on.
    """

    added: int = 0
    rearranged: int = 0
    may_be_shifted: bool = False
    may_be_read: bool = False

    def shifted(self, count: int) -> _Arrival:
        return self._replace(added=self.added + count)


class _Layer(NamedTuple):
    signature: Signature
    arrival: _Arrival


class _Location(NamedTuple):
    """A parameter's position in a message, its default, and how many leading arguments it could be instead."""

    position: int | None = None
    default: object = OMITTED
    candidates: int = 0


class DeclaredTask(Protocol):
    """A task of any class, or a proxy of one."""

    @property
    def run(self) -> Callable[..., object]: ...


def _cached_by_task[T](read: Callable[[DeclaredTask], T]) -> Callable[[DeclaredTask], T]:
    """Cache a function of a task, without keeping the task and its app alive."""
    found: WeakKeyDictionary[DeclaredTask, T] = WeakKeyDictionary()

    @wraps(read)
    def read_once(task: DeclaredTask) -> T:
        while issubclass(type(task), Proxy):
            task = unproxy(task)
        if task not in found:
            found[task] = read(task)
        return found[task]

    return read_once


@_cached_by_task
def declared_signature(task: DeclaredTask) -> Signature | None:
    """Return the signature of a task's function, beneath its decorators and without `self`, if it has one."""
    try:
        return signature_of(_declared_run(task))
    except TypeError, ValueError:
        return None


def parameter_names(task: DeclaredTask) -> list[str]:
    """Return the names under which `argument_at` can find a task's arguments."""
    return list(_parameters(task))


def accepts_argument(task: DeclaredTask, dotted: str) -> bool:
    """Return whether a task accepts the argument that a path starts with."""
    if dotted.partition(".")[0] in _parameters(task):
        return True
    signature = declared_signature(task)
    return signature is None or _name_of(signature, Parameter.VAR_KEYWORD) is not None


def declares_all(task: DeclaredTask, names: Iterable[str]) -> bool:
    """Return whether a task's function has a parameter with each of these names."""
    signature = declared_signature(task)
    return signature is not None and all(name in signature.parameters for name in names)


def position_of(task: DeclaredTask, dotted: str) -> int | None:
    """Return the index in a message's positional arguments of the one that a path starts with, if it is known."""
    return _parameters(task).get(dotted.partition(".")[0], _Location()).position


def is_position_in_doubt(task: DeclaredTask, dotted: str) -> bool:
    """Return whether a call can pass an argument by position, although the task's code does not show at which."""
    location = _location_of(task, dotted)
    if location is None:
        return _count_named_positions(task) < _ALL
    is_only_candidate = location.position == 0 and location.candidates == 1
    return location.position is not None and location.candidates > 0 and not is_only_candidate


def contradicts_signature(task: DeclaredTask, dotted: str, position: int) -> bool:
    """Return whether a task's function has no wrapper, and takes an argument elsewhere than at this position."""
    location = _location_of(task, dotted)
    if location is None or len(_layers(task)) > 1 or hasattr(_declared_run(task), "__signature__"):
        return False
    return location.position != position


def argument_at(
    task: DeclaredTask,
    dotted: str,
    args: Sequence[object] | None,
    kwargs: Mapping[str, object] | None,
    position: int | None = None,
) -> object:
    """Return a message's argument at a path such as "order.customer", its default or `OMITTED`."""
    name = dotted.partition(".")[0]
    position, value, _ = _location_of(task, name, position) or _Location()
    if kwargs and name in kwargs:
        value = kwargs[name]
    elif args and position is not None and position < len(args):
        value = args[position]
    return follow_path(value, dotted)


def possible_sources(
    task: DeclaredTask,
    dotted: str,
    args: Sequence[object] | None,
    kwargs: Mapping[str, object] | None,
    position: int | None = None,
) -> list[object]:
    """Return the values from which the task may get an argument, if its position is unknown or a wrapper makes it."""
    name, _, path = dotted.partition(".")
    value = argument_at(task, name, args, kwargs, position)
    positional = list(args or ())
    named = kwargs or {}
    location = _location_of(task, name, position)
    if location is None:
        has_unnamed_arguments = len(positional) > _count_named_positions(task)
        is_hidden = has_unnamed_arguments or _has_hidden_function(task, Parameter.VAR_POSITIONAL)
        return positional if value is OMITTED and is_hidden else []
    # The function needs the argument, so a wrapper renames another one, or loads an object by its id.
    is_made_by_wrapper = value is OMITTED or (bool(path) and type(value) in (str, int))
    if is_made_by_wrapper and len(_layers(task)) > 1:
        return [*positional, *sorted(named.items())]
    candidates = positional[: location.candidates]
    is_only_candidate = len(candidates) == 1 and location.position == 0
    if name in named or is_only_candidate:
        return []
    return candidates


def distinguishing_arguments(
    task: DeclaredTask,
    dotted: str,
    args: Sequence[object] | None,
    kwargs: Mapping[str, object] | None,
    position: int | None = None,
) -> list[object]:
    """Return what two calls must share, besides the result of `argument_at`, to have the same argument for certain."""
    name = dotted.partition(".")[0]
    positional = list(args or ())
    named = kwargs or {}
    location = _location_of(task, name, position) or _Location()
    is_positional = location.position is not None and location.position < len(positional)
    is_sent = name in named or is_positional
    value = argument_at(task, dotted, args, kwargs, position)
    sources = possible_sources(task, dotted, args, kwargs, position)
    is_missing = not is_sent or value is OMITTED or value is None
    if is_missing and (sources or _may_supply_arguments(task)):
        return [*positional, *sorted(named.items())]
    if location.candidates and name not in named:
        # A wrapper may put a keyword of its own in the guessed position.
        sources += [(each, named[each]) for each in sorted(named) if not declares_all(task, [each])]
    return sources


def follow_path(value: object, dotted: str) -> object:
    """Return the part of an argument that the rest of a path names, or `OMITTED`."""
    for part in dotted.split(".")[1:]:
        value = value.get(part, OMITTED) if isinstance(value, Mapping) else getattr(value, part, OMITTED)
    return value


def _location_of(task: DeclaredTask, dotted: str, position: int | None = None) -> _Location | None:
    """Return the location of the argument that a path starts with, or None if nothing names it."""
    found = _parameters(task).get(dotted.partition(".")[0])
    if position is None:
        return found
    return _Location(position, found.default if found else OMITTED)


def _count_named_positions(task: DeclaredTask) -> int:
    """Return how many of a message's positional arguments precede the `*args` of the last layer, if it has that."""
    if not _layers(task):
        return 0
    signature, arrival = _layers(task)[-1]
    rest = _name_of(signature, Parameter.VAR_POSITIONAL)
    if rest is None:
        return _ALL
    return list(signature.parameters).index(rest) - arrival.added


@_cached_by_task
def _may_supply_arguments(task: DeclaredTask) -> bool:
    """Return whether a wrapper may make one argument from others, as by renaming a keyword."""
    is_hidden = any(_has_hidden_function(task, kind) for kind in _VARIADIC)
    return is_hidden or any(layer.arrival.may_be_read for layer in _layers(task))


def _has_hidden_function(task: DeclaredTask, kind: object) -> bool:
    """Return whether the last layer that can be read is a wrapper with a variadic parameter of this kind."""
    layers = _layers(task)
    takes_any = not layers or _name_of(layers[-1].signature, kind) is not None
    function = inspect.unwrap(_declared_run(task))
    is_wrapper = not inspect.isroutine(function) or bool(_enclosed_functions(function))
    return takes_any and (is_wrapper or _passes_positional_on(function))


def _passes_positional_on(function: Callable[..., object]) -> bool:
    """Return whether a function unpacks its `*args`, like a base class's `run` that delegates to a method."""
    nodes = _source_nodes(function)
    variadic = {node.vararg.arg for node in nodes if isinstance(node, ast.arguments) and node.vararg}
    unpacked = (part for node in nodes if isinstance(node, ast.Starred) for part in ast.walk(node))
    return any(isinstance(part, ast.Name) and part.id in variadic for part in unpacked)


@_cached_by_task
def _parameters(task: DeclaredTask) -> dict[str, _Location]:
    """Return the location of each parameter, from the outermost layer that names it."""
    found: dict[str, _Location] = {}
    for signature, arrival in _layers(task):
        for position, parameter in enumerate(signature.parameters.values(), start=-arrival.added):
            if parameter.kind not in _VARIADIC:
                found.setdefault(parameter.name, _locate(parameter, position, arrival))
    found.pop("self", None)
    return found


def _locate(parameter: Parameter, position: int, arrival: _Arrival) -> _Location:
    default = OMITTED if parameter.default is Parameter.empty else parameter.default
    if parameter.kind not in _POSITIONAL or position < 0:
        return _Location(None, default, arrival.rearranged)
    if position < arrival.rearranged:
        return _Location(position, default, arrival.rearranged)
    if arrival.may_be_shifted:
        return _Location(position, default, position + 1)
    return _Location(position, default)


@_cached_by_task
def _layers(task: DeclaredTask) -> list[_Layer]:
    layers = []
    arrival = _Arrival()
    for method in _own_call_methods(task):
        layer = _Layer(signature_of(method), arrival.shifted(1))
        layers.append(layer)
        callee, arrival = _follow_arguments(method, layer, (".run", ".__call__"))
        if callee.endswith(".run"):
            break
        if not callee.startswith("super("):  # Its first argument is `self`.
            arrival = arrival.shifted(-1)
    with suppress(TypeError, ValueError):  # A function that is written in C may have no signature.
        layers.extend(_layers_of_function(_declared_run(task), arrival))
    return layers


def _declared_run(task: DeclaredTask) -> Any:
    run = inspect.getattr_static(task.__class__, "run")
    if getattr(run, "__module__", None) == "celery.app.task":
        return task.run  # Only the instance has a function.
    return run.__get__(task, task.__class__) if hasattr(run, "__get__") else run


def _own_call_methods(task: DeclaredTask) -> Iterator[Callable[..., object]]:
    for base in task.__class__.__mro__:
        if base.__module__ == "celery.app.task":
            return
        if inspect.isfunction(method := vars(base).get("__call__")):
            yield inspect.unwrap(method)


def _layers_of_function(function: Any, arrival: _Arrival) -> Iterator[_Layer]:
    for _ in range(_MAX_LAYERS):
        if inspect.ismethod(function):
            function = function.__func__
            arrival = arrival.shifted(1)
        if isinstance(function, _CACHED_FUNCTION):
            function = function.__wrapped__
            continue
        layer = _Layer(signature_of(function, follow_wrapped=False), arrival)
        wrapped = getattr(function, "__wrapped__", None)
        declared = getattr(function, "__signature__", None)
        if declared is not None and declared is getattr(wrapped, "__signature__", None):
            layer = _Layer(_signature_of_code(function), arrival)  # `wraps` has copied it from beneath.
        elif declared is not None:
            yield _Layer(layer.signature, arrival._replace(may_be_read=True))
            return
        yield layer
        enclosed = _enclosed_functions(function)
        names = tuple(name for name, each in enclosed.items() if wrapped is None or each is wrapped)
        callee, arrival = _follow_arguments(function, layer, names)
        wrapped = enclosed.get(callee, wrapped)
        if wrapped is None:
            return
        function = wrapped


def _signature_of_code(function: Callable[..., object]) -> Signature:
    if type(function) is not FunctionType:
        return signature_of(function)
    bare = FunctionType(function.__code__, {}, None, function.__defaults__, function.__closure__)
    bare.__kwdefaults__ = function.__kwdefaults__
    return signature_of(bare)


def _enclosed_functions(function: Callable[..., object]) -> dict[str, object]:
    found = {}
    for index, cell in enumerate(getattr(function, "__closure__", None) or ()):
        with suppress(ValueError):  # The variable has no value yet.
            if callable(cell.cell_contents) and not isinstance(cell.cell_contents, type):
                found[function.__code__.co_freevars[index]] = cell.cell_contents
    return found


def _follow_arguments(
    function: Callable[..., object], layer: _Layer, callees: tuple[str, ...]
) -> tuple[str, _Arrival]:
    """Return what a function passes its `*args` to, or "" if that is unknown, and how they arrive there.

    Args:
        callees: The names that are of interest. One that starts with a dot is that of a method.
    """
    arrival = layer.arrival
    if not inspect.isfunction(function):
        function = type(function).__call__
    module = getattr(function, "__globals__", {}).get("__name__", "")
    package = module.partition(".")[0]
    if package in _RENAMING_PACKAGES:
        arrival = arrival._replace(may_be_read=True)
    if package in _TRANSPARENT_PACKAGES:
        return "", arrival
    nodes = _source_nodes(function)
    if not _only_forwards(layer, nodes, callees):
        arrival = arrival._replace(may_be_read=True)
    rest = _name_of(layer.signature, Parameter.VAR_POSITIONAL)
    if rest is None:
        return "", arrival._replace(rearranged=_ALL)
    calls = [node for node in nodes if isinstance(node, ast.Call)]
    taken = list(layer.signature.parameters).index(rest) - arrival.added
    arrival = arrival._replace(rearranged=max(arrival.rearranged, taken))
    if any(_assigns(node, rest) for node in nodes):
        arrival = arrival._replace(rearranged=_ALL)
    direct = {(ast.unparse(call.func), _index_of(call, rest)) for call in calls if _callee(call) in callees}
    callee, index = next(iter(direct), ("", None))
    if len(direct) == 1 and index is not None:
        return callee, arrival._replace(added=index - taken)
    unpacked = {ast.unparse(node.value) for node in nodes if isinstance(node, ast.Starred)}
    passed = {ast.unparse(argument) for call in calls for argument in call.args}
    is_passed_whole = unpacked <= {rest} and rest in (unpacked | passed)
    if is_passed_whole and all(index is not None for _, index in direct):
        return "", arrival._replace(may_be_shifted=True)
    return "", arrival._replace(rearranged=_ALL)


def _only_forwards(layer: _Layer, nodes: list[ast.AST], callees: tuple[str, ...]) -> bool:
    """Return whether a function mentions a message's arguments only to unpack them in a call of the next layer."""
    parameters = enumerate(layer.signature.parameters.values(), start=-layer.arrival.added)
    received = {each.name for position, each in parameters if position >= 0 or each.kind not in _POSITIONAL}
    mentions = {node for node in nodes if isinstance(node, ast.Name) and node.id in received}
    unpacked: set[ast.expr] = set()
    for node in nodes:
        if isinstance(node, ast.Call) and _callee(node) in callees:
            unpacked.update(each.value for each in node.args if isinstance(each, ast.Starred))
            unpacked.update(each.value for each in node.keywords if each.arg is None)
    return bool(mentions) and mentions == unpacked


def _source_nodes(function: Callable[..., object]) -> list[ast.AST]:
    try:
        return list(ast.walk(ast.parse(dedent(inspect.getsource(function.__code__)))))
    except AttributeError, OSError, TypeError, SyntaxError:
        return []


def _assigns(node: ast.AST, variable: str) -> bool:
    return isinstance(node, ast.Name) and node.id == variable and isinstance(node.ctx, ast.Store)


def _callee(call: ast.Call) -> str:
    return f".{call.func.attr}" if isinstance(call.func, ast.Attribute) else ast.unparse(call.func)


def _index_of(call: ast.Call, rest: str) -> int | None:
    """Return the number of arguments that a call passes before `*rest`, if that is fixed."""
    for index, argument in enumerate(call.args):
        if isinstance(argument, ast.Starred):
            return index if ast.unparse(argument.value) == rest else None
    return None


def _name_of(signature: Signature, kind: object) -> str | None:
    return next((each.name for each in signature.parameters.values() if each.kind is kind), None)
