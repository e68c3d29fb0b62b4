"""Names the installed package that keeps this program from running, and the command that cures it."""

import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib import metadata
from pathlib import Path
from typing import Final

from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.library_errors import short_reason
from sentinel_market.utils.version import PINS

_OWN_PACKAGES: Final = ("sentinel_market", "sentinel_detector", "verifier", "worker")
_OWN_ENVIRONMENT: Final = "install Sentinel Market in a virtual environment of its own"


def require_pinned_versions() -> None:
    """Raise one ConfigError for all pinned packages that are missing or have another version. This imports none."""
    problems = []
    requirements = []
    for name, pin in PINS.items():
        try:
            version = str(metadata.version(name))
        except metadata.PackageNotFoundError:
            version = "none"
        if version.partition("+")[0] != pin:  # A suffix such as +cpu only names the build.
            problems.append(f"{name} {pin} (found {version})")
            requirements.append(f"{name}=={pin}")
    if problems:
        raise ConfigError(
            f"Sentinel Market needs {' and '.join(problems)}; "
            f"run `pip install {' '.join(requirements)}`, or {_OWN_ENVIRONMENT}"
        )


@contextmanager
def broken_package_errors() -> Iterator[None]:
    """Turn an error that `describe_broken_package` explains into a ConfigError."""
    try:
        yield
    except Exception as error:
        message = describe_broken_package(error)
        if message is None:
            raise
        raise ConfigError(message) from error


def describe_broken_package(error: BaseException) -> str | None:
    """Return a sentence with the cure if the error, or its cause, arose in the import of another installed package.

    transformers, peft and datasets import many optional packages merely because those are installed.
    """
    chain = [error]
    while (cause := chain[-1].__cause__) is not None and cause not in chain:
        chain.append(cause)
    root = chain[-1]
    is_system_error = isinstance(root, MemoryError) or (isinstance(root, OSError) and root.errno is not None)
    if is_system_error or not isinstance(root, Exception):
        return None

    for module, file in reversed(_list_failed_imports(chain)):
        package = _find_package(module, Path(file))
        if package is None:
            continue
        # The install line brings the package back only if it is needed.
        cure = f"run `pip uninstall {package.name}` and then your `pip install` line again, or {_OWN_ENVIRONMENT}"
        return (
            f"the installed package {package.name} {package.version} cannot be imported "
            f"({type(root).__name__}: {short_reason(root)}); {_OWN_ENVIRONMENT if package.name in PINS else cure}"
        )
    return None


def _list_failed_imports(chain: list[BaseException]) -> list[tuple[str, str]]:
    """Return the top-level name and the file of each module whose import failed below our own code, outermost first."""
    imports: list[tuple[str, str]] = []
    for error in chain:
        for frame, _ in traceback.walk_tb(error.__traceback__):
            module = str(frame.f_globals.get("__name__")).partition(".")[0]
            if module in _OWN_PACKAGES:
                imports.clear()
            elif frame.f_code.co_name == "<module>":
                imports.append((module, frame.f_code.co_filename))

    # A package that lacks what a library imports from it, because it is too old, has no frame in the traceback.
    root = chain[-1]
    if imports and isinstance(root, ImportError):
        module = (root.name or "").partition(".")[0]
        file = getattr(sys.modules.get(module), "__file__", None)
        if file and module not in (*PINS, *_OWN_PACKAGES):
            imports.append((module, file))
    return imports


def _find_package(module: str, file: Path) -> metadata.Distribution | None:
    """Return the package that has installed a module's file. A user's own file of the same name has none."""
    for name in metadata.packages_distributions().get(module, [module]):
        with suppress(metadata.PackageNotFoundError, ValueError):
            package = metadata.distribution(name)
            relative_path = file.relative_to(str(package.locate_file("")))
            if package.files is None or metadata.PackagePath(relative_path) in package.files:
                return package
    return None
