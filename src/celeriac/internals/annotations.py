"""Reads the signatures and annotations of an application's functions and classes. No other module does that.

An annotation is an expression that Python evaluates on demand. It may use a name that exists only for type checkers,
or a lazy import that fails. Each part that cannot be evaluated becomes `Any`, and the other parts keep their meaning.
"""

import ast
import copy
import inspect
import sys
import typing
from annotationlib import Format, ForwardRef, call_evaluate_function, get_annotations
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from types import NoneType, get_original_bases
from typing import Any, Literal, NewType, TypeAliasType, TypeVar, TypeVarTuple, Unpack, get_args, get_origin

#: These say something about a value other than its type, which is their first argument.
_QUALIFIERS = (typing.Annotated, typing.Final, typing.NotRequired, typing.ReadOnly, typing.Required)


def signature_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return the signature of a function. Pass its annotations to `evaluate_annotation` before using them.

    Raises:
        TypeError, ValueError: If it has no signature, like some functions that are written in C.
    """
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)


def evaluate_annotation(annotation: object, owner: object = None) -> Any:
    """Return the type that an annotation stands for, without strings, aliases, type variables and qualifiers.

    Only an alias that refers to itself remains at that place, and can be evaluated in turn.

    Args:
        annotation: An annotation in any form.
        owner: The function or class that has it. Its module provides the names in strings.
    """
    try:
        return _Scope(owner).resolve(annotation)
    except Exception:  # An annotation can be any object.
        return Any


def parameter_types(function: Callable[..., object]) -> dict[str, Any]:
    """Return the types of a function's annotated parameters, and that of its result under the name "return"."""
    signature = signature_of(function)
    annotations = {name: each.annotation for name, each in signature.parameters.items()}
    annotations["return"] = signature.return_annotation
    owner = inspect.unwrap(function)
    return {
        name: evaluate_annotation(each, owner)
        for name, each in annotations.items()
        if each is not signature.empty
    }


def field_types(annotation: Any) -> dict[str, Any]:
    """Return the types of the own and inherited fields of a class, which may have arguments, as in `Page[int]`."""
    kind = get_origin(annotation) or annotation
    scope = _Scope(kind, _bind(getattr(kind, "__parameters__", ()), get_args(annotation)))
    types: dict[str, Any] = {}
    inherited: dict[str, object] = {}
    for base in get_original_bases(kind):
        base_class = get_origin(base) or base
        if isinstance(base_class, type) and base_class is not typing.Generic:
            types |= field_types(scope.resolve(base))
            inherited |= get_annotations(base_class, format=Format.FORWARDREF)
    for name, each in get_annotations(kind, format=Format.FORWARDREF).items():
        # A TypedDict repeats the annotations of its bases, whose type variables are not its own.
        if name not in inherited or each != inherited[name]:
            types[name] = scope.resolve(each)
    return types


def make_annotations_readable(function: Callable[..., object]) -> None:
    """Keep `inspect.signature` from raising for a function or for those that it wraps, because Celery calls that.

    Annotations that raise an error are replaced with forward references, which can still be evaluated later.
    """

    def replace_unreadable(layer: Any) -> bool:
        layer = getattr(layer, "__func__", layer)
        if inspect.isfunction(layer):
            try:
                get_annotations(layer)
            except Exception:  # An annotation can be any expression.
                layer.__annotations__ = get_annotations(layer, format=Format.FORWARDREF)
        return False

    innermost = inspect.unwrap(function, stop=replace_unreadable)
    replace_unreadable(innermost)


@dataclass(frozen=True)
class _Scope:
    """Where an annotation was written.

    Attributes:
        owner: The function, class or alias that has it.
        arguments: What each of the owner's type variables stands for. A `TypeVarTuple` has a tuple.
        enclosing: The references and aliases that are being evaluated, among which a recursive one finds itself.
    """

    owner: Any
    arguments: Mapping[object, Any] = field(default_factory=dict)
    enclosing: tuple[object, ...] = ()

    def resolve(self, annotation: Any) -> Any:  # noqa: PLR0911 - one for each form
        if annotation is None:
            return NoneType
        if isinstance(annotation, str | ForwardRef):
            return self._resolve_reference(annotation)
        if isinstance(annotation, TypeVar):
            return self._resolve_variable(annotation)
        if isinstance(annotation, NewType):
            return self.resolve(annotation.__supertype__)
        if get_origin(annotation) in _QUALIFIERS:
            return self.resolve(get_args(annotation)[0])
        if get_origin(annotation) is Literal:
            return self._resolve_literal(get_args(annotation))
        return self._resolve_generic(annotation)

    def _resolve_reference(self, reference: str | ForwardRef) -> Any:
        if reference in self.enclosing:
            return Any
        inner = replace(self, enclosing=(*self.enclosing, reference))
        if isinstance(reference, str):
            reference = ForwardRef(reference)
        return inner.resolve(self._evaluate(reference))

    def _resolve_variable(self, variable: TypeVar) -> Any:
        if variable in self.arguments:
            return self.arguments[variable]
        if variable.evaluate_bound is None or variable in self.enclosing:
            return Any
        inner = replace(self, enclosing=(*self.enclosing, variable))
        return inner.resolve(call_evaluate_function(variable.evaluate_bound, Format.FORWARDREF))

    def _resolve_literal(self, values: tuple[Any, ...]) -> Any:
        values = tuple(self._evaluate(each) if isinstance(each, ForwardRef) else each for each in values)
        if Any in values:
            return Any
        return _subscript(Literal, values)

    def _resolve_generic(self, annotation: Any) -> Any:
        origin = get_origin(annotation) or annotation
        arguments = self._resolve_all(get_args(annotation))
        if isinstance(origin, TypeAliasType) and origin not in self.enclosing:
            value = call_evaluate_function(origin.evaluate_value, Format.FORWARDREF, owner=origin)
            return _Scope(
                origin, _bind(origin.__type_params__, arguments), (*self.enclosing, origin)
            ).resolve(value)
        if arguments == get_args(annotation):
            return annotation
        return _subscript(origin, arguments)

    def _resolve_all(self, annotations: Iterable[Any]) -> tuple[Any, ...]:
        resolved: list[Any] = []
        for each in annotations:
            if get_origin(each) is Unpack and get_args(each)[0] in self.arguments:
                resolved += self.arguments[get_args(each)[0]]
            else:
                resolved.append(self.resolve(each))
        return tuple(resolved)

    def _evaluate(self, reference: ForwardRef) -> Any:
        """Evaluate a reference, or else as many of its parts as possible."""
        with suppress(Exception):  # An annotation can be any expression.
            return reference.evaluate(globals=self._namespace_for(reference), locals={}, owner=self.owner)
        try:
            node = ast.parse(reference.__forward_arg__, mode="eval").body
        except SyntaxError:
            return Any
        return self._evaluate_parts(reference, node)

    def _evaluate_parts(self, reference: ForwardRef, node: ast.expr) -> Any:
        def evaluate(part: ast.expr) -> Any:
            return self._evaluate(_with_source(reference, ast.unparse(part)))

        match node:
            case ast.Name(name):
                # Names such as `Mapping` are often imported only for type checkers.
                return vars(typing).get(name, Any)
            case ast.BinOp(left, ast.BitOr(), right):
                return _subscript(typing.Union, (evaluate(left), evaluate(right)))
            case ast.Subscript(origin, ast.Tuple(arguments)):
                return _subscript(evaluate(origin), tuple(map(evaluate, arguments)))
            case ast.Subscript(origin, argument):
                return _subscript(evaluate(origin), (evaluate(argument),))
        return Any

    def _namespace_for(self, reference: Any) -> dict[str, Any] | None:
        """Return the owner's global names, or None if the reference has its own."""
        if reference.__forward_module__ is not None or reference.__globals__ is not None:
            return None
        module = sys.modules.get(getattr(self.owner, "__module__", ""))
        return getattr(self.owner, "__globals__", getattr(module, "__dict__", None))


def _bind(variables: tuple[Any, ...], arguments: tuple[Any, ...]) -> dict[object, Any]:
    """Return the argument of each type variable of a generic alias or class."""
    bound: dict[object, Any] = {}
    remaining = list(arguments)
    for position, variable in enumerate(variables, start=1):
        if isinstance(variable, TypeVarTuple) and arguments:
            count = len(remaining) - (len(variables) - position)
            bound[variable] = tuple(remaining[:count])
            del remaining[:count]
        elif remaining:
            bound[variable] = remaining.pop(0)
        elif variable.has_default():
            default = call_evaluate_function(variable.evaluate_default, Format.FORWARDREF)
            bound[variable] = _Scope(variable, bound).resolve(default)
    return bound


def _subscript(origin: Any, arguments: tuple[Any, ...]) -> Any:
    try:
        return origin[arguments[0] if len(arguments) == 1 else arguments]
    except Exception:  # Many classes are generic only for type checkers.
        return origin if isinstance(origin, type) else Any


def _with_source(reference: ForwardRef, source: str) -> ForwardRef:
    """Return a reference to another expression, with the same variables. `ForwardRef` has no public way to do that."""
    other: Any = copy.copy(reference)
    other.__arg__ = source
    other.__code__ = other.__ast_node__ = other.__resolved_str_cache__ = None
    return typing.cast("ForwardRef", other)
