"""The project itself: what is tracked, what is pinned, what the build promises."""

import importlib.util
import json
import os
import re
import shutil
import stat
import subprocess
import sys
import tomllib
from pathlib import Path
from types import ModuleType

import pytest

from sentinel_market.cli.errors import EXTRAS
from sentinel_market.network.testnet.tools import MIN_NODE_VERSION
from sentinel_market.utils.version import __version__

ROOT = Path(__file__).parents[2]


def load_check_tree() -> ModuleType:
    spec = importlib.util.spec_from_file_location("check_tree", ROOT / "scripts" / "check_tree.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


check_tree = load_check_tree()
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
MAKEFILE = (ROOT / "Makefile").read_text(encoding="utf-8")


def names(text: str) -> set[str]:
    """Normalised package names of a requirements file."""
    lines = [line.split("#")[0].strip() for line in text.splitlines()]
    return {re.sub(r"[-_.]+", "-", re.split(r"[=<>~!\[;]", line)[0]).lower() for line in lines if line}


def test_no_tracked_file_names_this_machine_or_a_registry() -> None:
    assert check_tree.problems() == []


@pytest.mark.parametrize(
    "line",
    [
        "see " + "/" + "home/alice/x",
        "'" + "/" + "root/.cache'",
        "PATH=" + "/" + "opt/tool/bin",
        "https:" + "//files.some" + "hosted.org/x.whl",
        "index = registry." + "npm.example",
        "https:" + "//conda.ana" + "conda.org/x",
    ],
)
def test_what_must_not_be_in_a_file_is_found(line: str) -> None:
    assert list(check_tree.check_text("x.py", line))


@pytest.mark.parametrize(
    "line",
    [
        "http://127.0.0.1:8700/",
        "{folder}/home/keys",
        "https://arxiv.org/abs/2305.18290",
        "/jobs/{job_id}/work",
        "../work",
        "a/opt/b",
        "~/root",
    ],
)
def test_what_may_be_in_a_file_is_let_through(line: str) -> None:
    assert list(check_tree.check_text("x.py", line)) == []


def test_lock_files_with_faults_are_found() -> None:
    def faults(*pins: str) -> list[str]:
        text = "".join(f"{pin} \\\n    --hash=sha256:{'0' * 64}\n" for pin in pins)
        return list(check_tree.check_pip_lock("x.lock", text))

    assert faults("a==1", "b>=2")
    assert faults("a_b==1", "a-b==2")
    assert faults("a==1 ; anything")
    assert not faults("a==1", "b==2.0+cpu", "c==1 ; python_version < '3.14'", "d==1 ; extra == 'x' and a < '1'")
    assert list(check_tree.check_pip_lock("x.lock", "a==1\n"))
    lock = '{"packages": {"": {}, "node_modules/a": {"version": "1", "resolved": "https://r.example/a.tgz"}}}'
    assert len(list(check_tree.check_npm_lock(lock))) == 2


def test_each_mutant_changes_one_place_and_names_a_test_that_exists(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(ROOT / "scripts")
    mutant_list = importlib.import_module("mutant_list")
    assert mutant_list.find_stale_mutants(mutant_list.load_mutants()) == []


def list_cases(file: str, name: str) -> list[set[str]]:
    """Return the names of the marks on each case of a test."""
    module = importlib.import_module(file.removesuffix(".py").replace("/", "."))
    of_module = getattr(module, "pytestmark", [])
    marks = of_module if isinstance(of_module, list) else [of_module]
    marks = [*marks, *getattr(getattr(module, name), "pytestmark", [])]
    cases = [{mark.name for mark in marks}]
    for values in (mark.args[1] for mark in marks if mark.name == "parametrize"):
        cases = [case | {mark.name for mark in getattr(value, "marks", ())} for case in cases for value in values]
    return cases


def test_make_test_kills_the_mutants_of_the_verifier_and_the_protocol(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(ROOT / "scripts")
    mutants = importlib.import_module("mutant_list").load_mutants()
    options = PYPROJECT["tool"]["pytest"]["ini_options"]["addopts"]
    left_out = {"skip", "skipif", "xfail", *re.findall(r"\w+", options[options.index("-m") + 1])}

    def is_quick(file: str, name: str) -> bool:
        # `make mutants` runs the cases that are not left out, and any of them may be the one that kills the mutant.
        cases = [marks for marks in list_cases(file, name) if not marks & left_out]
        is_unit_test = file.startswith("tests/unit/")
        return bool(cases) and all("slow" not in marks and (is_unit_test or "quick" in marks) for marks in cases)

    for package in ("verifier/", "sentinel_market/verification/", "sentinel_market/protocol/"):
        killers = {(mutant.test_file, mutant.test_name) for mutant in mutants if mutant.file.startswith(package)}
        assert killers
        assert {killer for killer in killers if not is_quick(*killer)} == set()


def test_torch_is_pinned_without_a_suffix() -> None:
    lock = (ROOT / "requirements" / "torch.lock").read_text(encoding="utf-8").splitlines()
    assert "torch==2.16.0" in lock


def locked(*kinds: str) -> set[str]:
    return names("".join((ROOT / "requirements" / f"{kind}.lock").read_text(encoding="utf-8") for kind in kinds))


def test_what_is_required_is_locked() -> None:
    extras = PYPROJECT["project"]["optional-dependencies"]
    of_setup = [*PYPROJECT["project"]["dependencies"], *extras["tune"], *extras["network"]]
    of_tests = [*PYPROJECT["dependency-groups"]["dev"], *extras["tensorboard"], *extras["wandb"]]
    assert names("\n".join(of_setup)) <= locked("runtime", "torch")
    assert names("\n".join([*extras["postgres"], *extras["s3"], *extras["valkey"]])) <= locked("services")
    assert names("\n".join(PYPROJECT["dependency-groups"]["docs"])) <= locked("docs")
    assert names("\n".join(of_tests)) <= locked("dev") - locked("runtime")


def test_each_package_of_an_extra_is_named_when_it_is_missing() -> None:
    extras = PYPROJECT["project"]["optional-dependencies"]
    expected = {name.replace("-", "_"): extra for extra in extras for name in names("\n".join(extras[extra]))}
    assert set(extras["tune"]) <= set(extras["network"])
    expected |= dict.fromkeys(names("\n".join(extras["tune"])), "tune")
    assert expected.items() <= EXTRAS.items()


@pytest.mark.slow
def test_a_member_needs_no_package_of_an_extra() -> None:
    """Without them, the programs of a member load, and a coordinator says what to install."""
    program = (
        f"import sys; sys.modules.update(dict.fromkeys({list(EXTRAS)}))\n"
        "import worker.service, verifier.service, sentinel_market.cli.posting\n"
        "import sentinel_market.node.process.measurement\n"
        "from sentinel_market.cli.main import cli\n"
        "for name in cli.list_commands(None): cli.get_command(None, name)\n"
        "cli.main(['run', 'coordinator'])"
    )
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert result.returncode == 2, result.stderr
    assert "[network]" in result.stderr, result.stderr


def test_the_licence_is_apache_2() -> None:
    text = (ROOT / "LICENSE").read_text(encoding="utf-8")
    assert "Apache License" in text
    assert "Version 2.0, January 2004" in text
    assert "END OF TERMS AND CONDITIONS" in text
    assert PYPROJECT["project"]["license"] == "Apache-2.0"


def test_the_detector_has_the_version_of_the_market_and_needs_only_torch() -> None:
    project = tomllib.loads((ROOT / "sentinel_detector" / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    assert project["version"] == __version__, "change the version in sentinel_detector/pyproject.toml too"
    assert names("\n".join(project["dependencies"])) == {"torch"}


def test_every_package_of_the_tree_is_installed_with_it() -> None:
    """A folder without __init__.py, or a data file that is not listed, is missing from an installation."""
    for top in ("sentinel_detector", "sentinel_market", "worker", "verifier", "lab"):
        for folder in {path.parent for path in (ROOT / top).rglob("*.py")}:
            assert (folder / "__init__.py").exists(), f"{folder.relative_to(ROOT)} has no __init__.py"
    listed = PYPROJECT["tool"]["setuptools"]["package-data"]["sentinel_market"]
    package = ROOT / "sentinel_market"
    data = {
        p
        for p in package.rglob("*")
        if p.is_file() and p.suffix not in {".py", ".pyi"} and "__pycache__" not in p.parts
    }
    covered = {p for pattern in listed for p in package.glob(pattern)}
    assert {p.relative_to(package).as_posix() for p in data - covered} == set()


def test_every_test_file_is_collected_once() -> None:
    """Two test files of one name need packages around them, else pytest refuses one."""
    seen: dict[str, Path] = {}
    for path in (ROOT / "tests").rglob("test_*.py"):
        if not (path.parent / "__init__.py").exists():
            assert path.name not in seen, f"{path} and {seen[path.name]}: add an __init__.py"
            seen[path.name] = path


def test_continuous_integration_runs_the_tests() -> None:
    script = ROOT / ".ci" / "run"
    assert script.stat().st_mode & stat.S_IXUSR
    text = script.read_text(encoding="utf-8")
    assert text.startswith("#!/usr/bin/env bash")
    assert "set -euo pipefail" in text
    assert text.index("make check") < text.index(" make test\n") < text.rindex(" make test-slow ")
    assert subprocess.run(["bash", "-n", str(script)], check=False).returncode == 0


def test_each_folder_with_soak_tests_is_in_a_part_that_runs_every_night() -> None:
    rule = MAKEFILE.partition("\nsoak: ")[2]
    parts = rule.partition(" ##")[0].split()
    nightly = (ROOT / ".github" / "workflows" / "nightly.yml").read_text(encoding="utf-8")
    assert parts == re.findall(r"- (soak-\w+)", nightly)
    for path in (ROOT / "tests").rglob("test_*.py"):
        if "mark.soak" in path.read_text(encoding="utf-8"):
            folders = path.relative_to(ROOT / "tests").parts
            # `soak-integration` leaves out the tests with real servers.
            folder = "services" if "services" in folders else folders[0]
            assert f"soak-{folder}" in parts, path


def test_the_cpu_seconds_of_a_command_include_its_orphans(tmp_path: Path) -> None:
    program = "import os, time\nif os.fork(): os._exit(3)\nwhile time.process_time() < 0.5: pass"
    command = [sys.executable, ROOT / "scripts" / "cpu_seconds.py", tmp_path / "seconds", sys.executable, "-c", program]
    assert subprocess.run(command, check=False).returncode == 3
    assert int((tmp_path / "seconds").read_text()) >= 1


@pytest.mark.parametrize("target", ["test", "test-all"])
def test_the_solidity_tests_come_before_pytest(target: str) -> None:
    recipe = MAKEFILE[MAKEFILE.index(f"\n{target}: ") :].split("\n\n")[0]
    assert recipe.index("test-contracts") < recipe.index("test-python")


def test_stamps_are_written_last() -> None:
    """A step of the set-up that was interrupted must be done again."""
    rules = re.findall(r"^((?:\$\(VENV\)|node_modules|artifacts)/\.[\w-]+):.*\n((?:\t.*\n)+)", MAKEFILE, re.MULTILINE)
    assert len(rules) >= 8
    for target, recipe in rules:
        assert recipe.rstrip().splitlines()[-1].strip() in {"@touch $@", "@echo '$(VENV_STAMP)' > $@"}, target


def make_in_copy(folder, *arguments):
    for name in ("Makefile", ".python-version", "package.json", "package-lock.json", ".npmrc"):
        shutil.copy(ROOT / name, folder)
    environment = {"PATH": os.pathsep.join([str(folder / ".venv" / "bin"), str(folder), os.defpath])}
    return subprocess.run(
        ["make", *arguments], cwd=folder, env=environment, capture_output=True, text=True, check=False
    )


def write_program(path, script):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


@pytest.mark.slow
def test_the_programs_of_an_old_environment_do_not_hide_those_of_the_machine(tmp_path):
    for name in ("python", "python3", "python3.14", "node", "npm"):
        write_program(tmp_path / ".venv" / "bin" / name, "exit 1")
    write_program(tmp_path / "python3.14", f'exec {sys.executable} "$@"')
    write_program(tmp_path / "node", f"echo v{MIN_NODE_VERSION}.0.0")
    write_program(tmp_path / "npm", "mkdir node_modules")

    done = make_in_copy(tmp_path, "node_modules/.installed", ".venv/.made")

    assert done.returncode == 0, done.stderr
    assert not (tmp_path / ".venv" / "bin" / "node").exists()


def test_the_environment_of_an_earlier_python_is_made_again(tmp_path):
    (tmp_path / ".venv" / "bin").mkdir(parents=True)
    (tmp_path / ".venv" / "bin" / "python").symlink_to(sys.executable)
    version = (ROOT / ".python-version").read_text().strip()
    for stamp, is_outdated in ((f"{tmp_path} {version}", False), (f"{tmp_path}", True)):
        (tmp_path / ".venv" / ".made").write_text(stamp)
        assert make_in_copy(tmp_path, "--question", ".venv/.made").returncode == is_outdated


def test_an_old_node_stops_the_setup_with_one_sentence(tmp_path):
    write_program(tmp_path / "node", f"echo v{MIN_NODE_VERSION - 1}.9.0")
    sentence, _ = make_in_copy(tmp_path, "node_modules/.installed").stderr.splitlines()
    assert sentence.startswith(f"Node {MIN_NODE_VERSION} or newer")
    assert f"v{MIN_NODE_VERSION - 1}.9.0" in sentence
    assert json.loads((ROOT / "package.json").read_text())["engines"] == {"node": f">={MIN_NODE_VERSION}"}


def test_two_goals_never_run_at_once(tmp_path: Path) -> None:
    """Each would begin its own set-up."""
    (tmp_path / "Makefile").write_text(MAKEFILE + "\none two:\n\t@mkdir busy && sleep 0.5 && rmdir busy\n")
    assert subprocess.run(["make", "--jobs=2", "one", "two"], cwd=tmp_path, check=False).returncode == 0


def test_no_folder_of_the_engine_has_over_15_files() -> None:
    for folder in {path.parent for path in (ROOT / "sentinel_market" / "engine").rglob("*.py")}:
        files = [path for path in folder.iterdir() if path.is_file()]
        assert len(files) <= 15, f"split {folder.relative_to(ROOT)}"
