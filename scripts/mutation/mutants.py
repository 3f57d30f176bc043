"""Finds the mutants of a file with Cosmic Ray's operators, and applies one."""

import gc
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from types import CodeType, FunctionType

from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.operators.provider import OperatorProvider
from parso.tree import NodeOrLeaf

#: Cosmic Ray's name for each change. Its other operators mostly repeat these, or do not change conditions.
OPERATOR_NAMES = {
    "< to <=": "ReplaceComparisonOperator_Lt_LtE",
    "<= to <": "ReplaceComparisonOperator_LtE_Lt",
    "> to >=": "ReplaceComparisonOperator_Gt_GtE",
    ">= to >": "ReplaceComparisonOperator_GtE_Gt",
    "== to !=": "ReplaceComparisonOperator_Eq_NotEq",
    "!= to ==": "ReplaceComparisonOperator_NotEq_Eq",
    "is to is not": "ReplaceComparisonOperator_Is_IsNot",
    "is not to is": "ReplaceComparisonOperator_IsNot_Is",
    "and to or": "ReplaceAndWithOr",
    "or to and": "ReplaceOrWithAnd",
    "remove not": "ReplaceUnaryOperator_Delete_Not",
    "add not": "AddNot",
}
OPERATORS = {change: OperatorProvider()[name]() for change, name in OPERATOR_NAMES.items()}


@dataclass(frozen=True)
class Mutant:
    """One change to one condition. A test reaches the mutant if it runs any of its `lines`."""

    path: Path
    line: int
    column: int
    change: str
    lines: range
    node_index: int
    position_index: int

    def __str__(self) -> str:
        return f"{self.path}:{self.line}:{self.column + 1} ({self.change})"

    def mutate(self, source: str) -> str:
        tree = get_ast(source)
        node = list(ast_nodes(tree))[self.node_index]
        OPERATORS[self.change].mutate(node, self.position_index)
        return tree.get_code()


def find_mutants(path: Path) -> list[Mutant]:
    """Return the mutants in a file's functions. A condition is only negated if it has no other mutant."""
    mutants = list(_apply_operators(path))
    changed_lines = {mutant.line for mutant in mutants if mutant.change != "add not"}
    return [each for each in mutants if each.change != "add not" or changed_lines.isdisjoint(each.lines)]


def _apply_operators(path: Path) -> Iterator[Mutant]:
    for node_index, node in enumerate(ast_nodes(get_ast(path.read_text()))):
        if not _is_worth_mutating(node):
            continue
        for change, operator in OPERATORS.items():
            for position_index, (start, end) in enumerate(operator.mutation_positions(node)):
                lines = range(start[0], end[0] + 1)
                if node.type == "keyword":
                    lines = range(node.parent.start_pos[0], node.parent.end_pos[0] + 1)
                yield Mutant(path, *start, change, lines, node_index, position_index)


def _is_worth_mutating(node: NodeOrLeaf) -> bool:
    """Exclude code that runs on import, assertions, and statements that a prefixed `not` would make invalid."""
    if node.type == "assert_stmt" or node.search_ancestor("assert_stmt"):
        return False
    if node.type in ("if_stmt", "while_stmt") and node.children[1].type == "namedexpr_test":
        return False
    return node.search_ancestor("funcdef") is not None


def find_functions() -> list[FunctionType]:
    """Return all functions of this process."""
    gc.unfreeze()
    functions = [each for each in gc.get_objects() if type(each) is FunctionType]
    gc.freeze()
    return functions


def replace_code(functions: list[FunctionType], path: Path, source: str) -> None:
    """Give the functions that were imported from a file the code of another version of it."""
    filename = str(path.resolve())
    replacements = {_identify(code): code for code in _walk(compile(source, filename, "exec"))}
    for function in functions:
        if function.__code__.co_filename == filename:
            function.__code__ = replacements[_identify(function.__code__)]


def _identify(code: CodeType) -> tuple[str, int, tuple[str, ...]]:
    return code.co_qualname, code.co_firstlineno, code.co_freevars


def _walk(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _walk(constant)
