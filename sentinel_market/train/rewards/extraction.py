"""Cuts a Python file down to the top-level statements that one name needs. The line numbers stay the same."""

from __future__ import annotations
import __future__

import ast
import builtins
import dis
from collections.abc import Iterator, Sequence
from types import CodeType
from typing import Final

_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef)
_IMPORTS: Final = (ast.Import, ast.ImportFrom)
_BINDINGS: Final = (*_FUNCTIONS, *_IMPORTS, ast.ClassDef, ast.Assign, ast.AnnAssign)
"""Statements that make earlier values of their names irrelevant."""
_FLAGS: Final = __future__.annotations.compiler_flag | ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
"""The sandbox does not evaluate annotations, so their names are not needed."""


def extract_definition(text: str, name: str, *, is_main: bool, last_line: int | None, nested_line: int | None) -> str:
    """Return the statements that define a name and all that it refers to, or "" if there are none.

    Args:
        is_main: Whether the file has run as a script, with its block `if __name__ == "__main__"`.
        last_line: The line that the file has reached, if it is still running.
        nested_line: The first line of the definition, if that is inside another function.

    Raises:
        SyntaxError: The text is not Python.
    """
    tree = ast.parse(text)
    statements: list[ast.stmt] = []
    for statement in tree.body:
        if isinstance(statement, ast.If) and ast.unparse(statement.test) == "__name__ == '__main__'":
            statements += statement.body if is_main else statement.orelse
        else:
            statements.append(statement)
    statements = [statement for statement in statements if last_line is None or statement.lineno <= last_line]
    if nested_line is not None:
        functions = (node for node in ast.walk(tree) if isinstance(node, _FUNCTIONS))
        statements += [node for node in functions if _first_line(node) == nested_line]
    return _render(text, _select(statements, name))


def _select(statements: Sequence[ast.stmt], name: str) -> dict[ast.stmt, set[str]]:
    """Follow a name's references backwards. Return the needed statements, each with the names that it provides."""
    codes = [compile(ast.Module([node], []), "", "exec", _FLAGS, dont_inherit=True) for node in statements]
    stored = [_names(code, "STORE_NAME", "STORE_GLOBAL") for code in codes]
    imported: set[str] = set()
    for node, names in zip(statements, stored, strict=True):
        if isinstance(node, _IMPORTS):
            imported |= names
    # Changes to imported modules are left out, because they can hold secrets, as in `os.environ["TOKEN"] = ...`.
    changed = [{*_changed_names(node), *_changed_by_decorators(node, statements)} - imported for node in statements]
    stars = [node for node in statements if isinstance(node, ast.ImportFrom) and node.names[0].name == "*"]

    selected: dict[ast.stmt, set[str]] = {}
    # Each entry is a name to resolve, and the index of the statement before which to search.
    pending = [(name, len(statements))]
    while pending:
        needed, end = pending.pop()
        if not any(needed in names for names in stored) and not hasattr(builtins, needed):
            selected |= {node: {"*"} for node in stars}  # An undefined name can only come from a star import.
        for index in reversed(range(end)):
            if needed not in stored[index] | changed[index]:
                continue
            if statements[index] not in selected:
                # Top-level code sees only earlier statements. A function body runs later, so it sees all of them.
                pending += [(read, index) for read in _names(codes[index], "LOAD_NAME", "LOAD_GLOBAL")]
                pending += [(read, len(statements)) for read in _nested_reads(codes[index])]
            selected.setdefault(statements[index], set()).add(needed)
            if needed in stored[index] and isinstance(statements[index], _BINDINGS):
                break
    return selected


def _names(code: CodeType, *operations: str) -> set[str]:
    return {instruction.argval for instruction in dis.get_instructions(code) if instruction.opname in operations}


def _nested_reads(code: CodeType) -> Iterator[str]:
    """Yield the global names that are read by the functions and classes defined in `code`."""
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names(constant, "LOAD_NAME", "LOAD_GLOBAL")
            yield from _nested_reads(constant)


def _changed_names(node: ast.AST) -> Iterator[str]:
    """Yield the names of the objects that a statement changes in place, as in `a[0] = 1` or `a.append(1)`."""
    if isinstance(node, (*_FUNCTIONS, ast.ClassDef)):
        return
    target: ast.AST | None = None
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call) and isinstance(node.value.func, ast.Attribute):
        target = node.value.func
    elif isinstance(node, ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load):
        target = node
    while isinstance(target, ast.Attribute | ast.Subscript):
        target = target.value
    if isinstance(target, ast.Name):
        yield target.id
    for child in ast.iter_child_nodes(node):
        yield from _changed_names(child)


def _changed_by_decorators(node: ast.stmt, statements: Sequence[ast.stmt]) -> Iterator[str]:
    """Yield the names that a definition's decorators change in place, such as a registry of functions."""
    decorators = (getattr(item, "func", item) for item in getattr(node, "decorator_list", ()))
    names = {decorator.id for decorator in decorators if isinstance(decorator, ast.Name)}
    for definition in statements:
        if isinstance(definition, _FUNCTIONS) and definition.name in names:
            for part in ast.walk(definition):
                yield from _changed_names(part)


def _first_line(node: ast.stmt) -> int:
    decorators: Sequence[ast.expr] = getattr(node, "decorator_list", ())
    return decorators[0].lineno if decorators else node.lineno


def _render(text: str, selected: dict[ast.stmt, set[str]]) -> str:
    """Put each statement on its original line. An import keeps only the names that are needed."""
    lines = text.split("\n")
    output = [""] * len(lines)
    indent = ""
    for node in sorted(selected, key=lambda node: (node.lineno, node.col_offset)):
        first = _first_line(node) - 1
        line = lines[node.lineno - 1]
        if isinstance(node, _IMPORTS):
            needed = selected[node]
            node.names = [alias for alias in node.names if (alias.asname or alias.name.partition(".")[0]) in needed]
            segment = ast.unparse(node)
        else:
            segment = ast.get_source_segment(text, node) or ""
        if output[first]:  # Another statement is already on this line.
            start = f"{output[first]}; "
        else:
            start = line[: len(line) - len(line.lstrip())]
            if start and start != indent:
                output[first - 1] = "if True:"  # An indented statement needs a block around it.
            indent = start
        parts = [*lines[first : node.lineno - 1], *(start + segment).split("\n")]
        output[first : first + len(parts)] = parts
    return "\n".join(output).rstrip() + "\n" if selected else ""
