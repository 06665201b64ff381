"""Find small defects that source code could have, and plant them behind switches."""

from __future__ import annotations

import ast
import copy
from collections.abc import Iterator
from typing import NamedTuple

SWITCH = "_mutation_switch"
OPERATORS = {
    ast.Add: ast.Sub,
    ast.Sub: ast.Add,
    ast.Lt: ast.LtE,
    ast.LtE: ast.Lt,
    ast.Gt: ast.GtE,
    ast.GtE: ast.Gt,
}
FUNCTIONS = {"min": "max", "max": "min", "any": "all", "all": "any"}


class Mutation(NamedTuple):
    """A node, and what replaces it: a truth value, an expression, or nothing."""

    node: ast.stmt | ast.expr
    replacement: bool | ast.expr | None

    def __str__(self) -> str:
        new = self.replacement
        text = ast.unparse(new) if isinstance(new, ast.expr) else new
        return f"{ast.unparse(self.node)}  ->  {'pass' if new is None else text}"


def find_mutations(tree: ast.Module) -> list[Mutation]:
    """Return all mutations of the bodies of a module's functions."""
    nodes = {
        node: None
        for function in ast.walk(tree)
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef)
        for statement in function.body
        for node in ast.walk(statement)
    }
    return [
        mutation
        for node in nodes
        for find in (_force_conditions, _remove_statement, _swap_operator)
        for mutation in find(node)
    ]


def _force_conditions(node: ast.AST) -> Iterator[Mutation]:
    match node:
        case ast.If(test) | ast.IfExp(test):
            yield Mutation(test, False)
            yield Mutation(test, True)
        case ast.comprehension(ifs=conditions):
            yield from (Mutation(each, True) for each in conditions)
        case ast.BoolOp(operator, operands):
            neutral = isinstance(operator, ast.And)
            yield from (Mutation(each, neutral) for each in operands)


def _remove_statement(node: ast.AST) -> Iterator[Mutation]:
    match node:
        case (
            ast.Expr(ast.Call() | ast.Yield() | ast.YieldFrom())
            | ast.Assign([ast.Attribute() | ast.Subscript() | ast.Tuple(), *_])
            | ast.AugAssign()
            | ast.Delete()
        ) if not _binds_name(node):
            yield Mutation(node, None)


def _binds_name(node: ast.stmt) -> bool:
    """Whether removing a statement would merely raise a NameError."""
    return isinstance(node, ast.Assign) and any(
        isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store)
        for target in node.targets
        for each in ast.walk(target)
    )


def _swap_operator(node: ast.AST) -> Iterator[Mutation]:
    match node:
        case ast.BinOp(left, operator, right) if type(operator) in OPERATORS:
            yield Mutation(node, ast.BinOp(left, OPERATORS[type(operator)](), right))
        case ast.Compare(left, [operator], right) if type(operator) in OPERATORS:
            swapped = [OPERATORS[type(operator)]()]
            yield Mutation(node, ast.Compare(left, swapped, right))
        case ast.Call(ast.Name(name), arguments, keywords) if name in FUNCTIONS:
            other = ast.Name(FUNCTIONS[name], ast.Load())
            yield Mutation(node, ast.Call(other, arguments, keywords))


def plant(tree: ast.Module, mutations: dict[int, Mutation]) -> str:
    """Return the source of *tree* with each mutation behind its numbered switch."""
    tree = _Planter(mutations).visit(tree)
    first = next(
        index
        for index, statement in enumerate(tree.body)
        if not isinstance(statement, ast.Expr)
        and getattr(statement, "module", None) != "__future__"
    )
    tree.body.insert(first, ast.ImportFrom("meshcache", [ast.alias(SWITCH)], 0))
    return ast.unparse(ast.fix_missing_locations(tree))


class _Planter(ast.NodeTransformer):
    def __init__(self, mutations: dict[int, Mutation]) -> None:
        self._mutations = [
            (number, node, copy.deepcopy(replacement))
            for number, (node, replacement) in mutations.items()
        ]

    def visit(self, node: ast.AST) -> ast.AST:
        result = self.generic_visit(node)
        for number, target, replacement in self._mutations:
            if target is not node:
                continue
            if replacement is None:
                result = ast.If(_call("is_on", number), [ast.Pass()], [result])
            elif isinstance(replacement, bool):
                result = _call("force", number, result, ast.Constant(replacement))
            else:
                result = ast.IfExp(_call("is_on", number), replacement, result)
        return result


def _call(function: str, number: int, *arguments: ast.expr) -> ast.Call:
    name = ast.Attribute(ast.Name(SWITCH, ast.Load()), function, ast.Load())
    return ast.Call(name, [ast.Constant(number), *arguments], [])
