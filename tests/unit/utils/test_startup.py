"""The start and the exit of real processes, with the libraries that torch's CUDA build brings."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

# torch imports Triton, if it is installed, together with its compiler. So does every model of transformers.
COMMAND = """
import sys
from {package}.cli.main import cli, main
from sentinel_market.utils.startup import end_startup

def work(*_):
    import torch._dynamo
    end_startup()
    print("done")
    sys.exit(3)

cli.main = work
main()
"""
PROGRAM = """
import atexit, sys, threading, time
from sentinel_market.utils.startup import quick_exit

atexit.register(print, "earlier handler", end="")
with quick_exit():
    atexit.register(print, "later handler")
    threading.Thread(target=lambda: (time.sleep(0.2), print("thread"))).start()
    {ending}
"""


def run_python(*arguments: str) -> subprocess.CompletedProcess[str]:
    environment = os.environ | {"PYTHONUNBUFFERED": ""}
    return subprocess.run([sys.executable, *arguments], env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("package", ["sentinel_market", "lab"])
def test_a_command_that_has_imported_the_compiler_of_torch_ends_cleanly(package: str) -> None:
    done = run_python("-c", COMMAND.format(package=package))
    assert (done.returncode, done.stdout, done.stderr) == (3, "done\n", "")


def test_a_command_reads_the_chain_without_torch_and_without_the_tables_of_bls() -> None:
    done = run_python("-v", "-m", "sentinel_market", "job", "pull", "--help")
    loaded = re.findall(r"^import '([\w.]+)'", done.stderr, re.MULTILINE)
    assert done.returncode == 0
    assert "eth_keyfile" in loaded
    assert [name for name in loaded if name == "torch" or name.endswith("_pairing")] == []


def test_the_launcher_has_no_thread_when_it_forks_after_its_imports() -> None:
    """Python warns of a fork in a process that has other threads, also if a library has started them."""
    program = (
        "import os; from sentinel_market.utils.isolation import ChildProcess\n"
        "del os.environ['JE_ARROW_MALLOC_CONF']\n"
        "ChildProcess(preload=['pyarrow', 'worker.service', 'verifier.service']).close()"
    )
    done = run_python("-c", program)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("processes", ["0", "1"])
def test_the_summary_is_the_last_line_of_pytest(tmp_path: Path, processes: str) -> None:
    test = tmp_path / "test_failure.py"
    test.write_text("import torch._dynamo\n\ndef test_failure():\n    assert False\n")
    plugins = ["--disable-plugin-autoload", "-p", "xdist", "-p", "tests.conftest", "-p", "no:cacheprovider"]
    done = run_python("-m", "pytest", *plugins, "-n", processes, str(test))
    assert (done.returncode, done.stderr) == (1, "")
    assert "1 failed" in done.stdout.splitlines()[-1]


def test_a_script_that_calls_pytest_keeps_its_own_exit_code() -> None:
    code = f"import pytest, sys; sys.exit(9 + pytest.main(['--collect-only', {__file__!r}]))"
    assert run_python("-c", code).returncode == 9


@pytest.mark.parametrize(
    ("ending", "code", "message"),
    [
        ("pass", 0, []),
        ("sys.exit()", 0, []),
        ("sys.exit(7)", 7, []),
        ("sys.exit('no luck')", 1, ["no luck"]),
        ("raise ValueError('no luck')", 1, ["ValueError: no luck"]),
        ("raise KeyboardInterrupt", 130, ["KeyboardInterrupt"]),
    ],
)
def test_a_quick_exit_keeps_the_code_the_threads_the_handlers_and_the_output(
    ending: str, code: int, message: list[str]
) -> None:
    done = run_python("-c", PROGRAM.format(ending=ending))
    assert done.stdout == "thread\nlater handler\nearlier handler"
    assert (done.returncode, done.stderr.splitlines()[-1:]) == (code, message)


def test_a_quick_exit_fails_if_the_output_cannot_be_written() -> None:
    done = run_python("-c", PROGRAM.format(ending="import os; os.close(1)"))
    assert done.returncode == 120
    assert "Bad file descriptor" in done.stderr


def test_importing_torch_starts_no_program() -> None:
    code = """
import sys
from sentinel_market.utils.startup import speed_up_imports

speed_up_imports()
sys.addaudithook(lambda event, arguments: event == "subprocess.Popen" and print(arguments[0]))
import torch
"""
    done = run_python("-c", code)
    assert (done.returncode, done.stdout) == (0, "")


def test_a_process_that_computes_steps_keeps_the_built_in_kernels_of_torch() -> None:
    code = """
import os
from sentinel_market.utils.startup import with_deterministic_settings

os.environ.update(with_deterministic_settings({"TORCH_DISABLE_NATIVE_JIT": "0"}))
import torch
print([name for name in torch._C._dispatch_get_all_op_names() if name.startswith("_native::") and "triton" in name])
"""
    assert run_python("-c", code).stdout == "[]\n"


def test_neither_a_command_nor_a_child_inherits_a_choice_of_gpu_kernels(monkeypatch: pytest.MonkeyPatch) -> None:
    chosen = {"PYTORCH_TUNABLEOP_ENABLED": "1", "TORCH_BLAS_PREFER_CUBLASLT": "1", "CUBLASLT_WORKSPACE_SIZE": "1"}
    for name, value in chosen.items():
        monkeypatch.setenv(name, value)
    code = f"""
import os
from sentinel_market.cli import main
from sentinel_market.utils.isolation import run_isolated

print([run_isolated(os.getenv, name, timeout=120, builds_models=False) for name in {list(chosen)}])
main.cli.main = lambda: print([os.getenv(name) for name in {list(chosen)}])
main.main()
"""
    done = run_python("-c", code)
    assert done.stdout.splitlines() == ["[None, None, None]"] * 2, done.stderr


def test_a_child_that_has_run_a_graph_leaves_no_semaphore() -> None:
    code = """
import os, torch
from sentinel_market.utils.startup import end_startup

end_startup()
torch.fx.Interpreter(torch.fx.symbolic_trace(torch.nn.ReLU())).run(torch.ones(1))  # as the compiler does
os._exit(0)
"""
    done = run_python("-c", code)
    assert (done.returncode, done.stderr) == (0, "")
