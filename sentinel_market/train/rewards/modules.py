"""Imports a user's file under a name by which its siblings, `pickle` and a process pool find it too."""

from __future__ import annotations

import atexit
import importlib
import shutil
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from importlib.machinery import SourceFileLoader
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType

imported_files: dict[Path, ModuleType] = {}
_contents: dict[Path, bytes] = {}


def import_file(path: Path, content: bytes) -> ModuleType:
    """Return the module of a resolved path. The file runs again only if `content` is new, and can raise anything."""
    if _contents.get(path) == content:
        return imported_files[path]
    root = path.parent
    while root.name.isidentifier() and (root / "__init__.py").is_file():
        root = root.parent
    folders = [str(path.parent), str(root)]
    # The folders stay on `sys.path` for later imports and child processes. At its end, they shadow no library.
    _append_to_path(folders)
    name = _choose_name(path, root)
    with _searched_first(folders):
        package = name.rpartition(".")[0]
        if package:
            importlib.import_module(package)
        # Another file of the user may have imported this one. A second copy would have other globals and classes.
        module = sys.modules.get(name)
        if module is None or path in _contents:
            module = _execute(name, path, content)
    imported_files[path] = module
    _contents[path] = content
    return module


def _choose_name(path: Path, root: Path) -> str:
    """Return the file's own module name. If a library or another file has that name, put an alias before it."""
    packages = path.parent.relative_to(root).parts
    parts = [*packages, path.stem.replace(".", "_")]
    top_file = root / packages[0] / "__init__.py" if packages else path
    if _locate_module(parts[0]) != top_file:
        link = _link_folder(root)
        _append_to_path([str(link.parent)])
        parts.insert(0, link.name)
    return ".".join(parts)


def _locate_module(name: str) -> Path | None:
    try:
        spec = find_spec(name)
    except ValueError:  # A loaded module, such as `__main__`, may have no spec.
        return None
    if spec is None or spec.origin is None:
        return None
    return Path(spec.origin).resolve()


@cache
def _link_folder(folder: Path) -> Path:
    """Return a temporary link to a folder. Python imports it as a package, whose name is unique."""
    parent = Path(tempfile.mkdtemp(prefix="_user_code_"))
    atexit.register(shutil.rmtree, parent, ignore_errors=True)  # This does not follow the link.
    link = parent / parent.name
    link.symlink_to(folder, target_is_directory=True)
    return link


def _append_to_path(folders: Sequence[str]) -> None:
    for folder in folders:
        if folder not in sys.path:
            sys.path.append(folder)
    importlib.invalidate_caches()  # A file may be newer than Python's listing of its folder.


@contextmanager
def _searched_first(folders: Sequence[str]) -> Iterator[None]:
    sys.path[:0] = folders
    try:
        yield
    finally:
        for folder in folders:
            if folder in sys.path:
                sys.path.remove(folder)


def _execute(name: str, path: Path, content: bytes) -> ModuleType:
    spec = spec_from_file_location(name, path, loader=SourceFileLoader(name, str(path)))
    assert spec is not None
    module = module_from_spec(spec)
    sys.modules[name] = module
    try:
        # The loader would trust cached bytecode, which misses an edit within the same second.
        exec(compile(content, path, "exec", dont_inherit=True), vars(module))
    except BaseException:
        sys.modules.pop(name, None)
        raise
    package, _, attribute = name.rpartition(".")
    if package:
        setattr(sys.modules[package], attribute, module)
    return module
