"""The exception hierarchy, with the exit code that the command line gives each class.

SentinelError                       1
    UserError                       2
        ConfigError
            JobUnavailableError
                DownloadError
                JobLossError
            InsufficientMemoryError
        SpecError
        KeystoreError
        ChainMismatchError
        TransactionRejectedError    3
    RecoverableError                1
        ChainUnavailableError
        CoordinatorUnavailableError
        DiskError
    MalformedError                  1
    ProcessFailedError              1
    StoppedError                    1
    DeviceError                     1
    FatalError                      4
        DivergedError
        ProtocolMismatchError
"""

from typing import NamedTuple


class Obstacle(NamedTuple):
    """Why a machine cannot take a run, and what the user can do about it."""

    reason: str
    way_out: str


class SentinelError(Exception):
    """The base class of all expected errors, which are shown without a traceback."""

    exit_code = 1


class UserError(SentinelError):
    """A mistake of the user. The message names the wrong value, and says how to fix it."""

    exit_code = 2


class ConfigError(UserError):
    """A setting or a file is missing or wrong."""


class JobUnavailableError(ConfigError):
    """A program cannot serve a job at present. It skips the job, and tries again later."""


class DownloadError(JobUnavailableError):
    """A job's model cannot be downloaded or found at present."""


class JobLossError(JobUnavailableError):
    """A job has repeatedly cost a worker its deposit or its pay. The worker skips the job for hours."""


class InsufficientMemoryError(ConfigError):
    """A model does not fit the free memory of its device."""


class SpecError(UserError):
    """A job cannot be run. `problems` lists all that is wrong with it."""

    def __init__(self, problems: list[str]) -> None:
        self.problems = problems
        super().__init__("; ".join(problems))


class KeystoreError(UserError):
    """A keystore is missing, its password is wrong, or another process uses the key."""


class ChainMismatchError(UserError):
    """The chain is not the one that was configured, or does not hold our contracts."""


class TransactionRejectedError(UserError):
    """A contract refused a transaction. `name` and `values` are those of its custom error."""

    exit_code = 3

    def __init__(self, name: str, message: str, args: dict[str, object] | None = None) -> None:
        self.name = name
        self.values = args or {}
        super().__init__(message)


class RecoverableError(SentinelError):
    """A transient failure, so a retry may succeed."""


class ChainUnavailableError(RecoverableError):
    """The RPC endpoint does not answer, or answers wrongly."""


class CoordinatorUnavailableError(RecoverableError):
    """The coordinator does not answer, answers wrongly, or refuses the request for now."""


class DiskError(RecoverableError):
    """A disk of this machine is full or broken. A program waits until that is over, and blames no job."""


class MalformedError(SentinelError):
    """Bytes or tensors from another participant do not have the form that the protocol or the job demands."""


class ProcessFailedError(SentinelError):
    """A child process has raised an unexpected exception, crashed, or exceeded its limit on time or memory."""


class StoppedError(SentinelError):
    """A computation was abandoned, because the program is stopping."""


class DeviceError(SentinelError):
    """The device no longer works. The program exits, so that its service manager can start it again."""


class FatalError(SentinelError):
    """The program cannot go on. Money and finished work are safe."""

    exit_code = 4


class DivergedError(FatalError):
    """Training gave NaN or Inf, or keeps failing the loss check. With the same settings it would diverge again."""


class ProtocolMismatchError(FatalError):
    """The network runs another version. The message ends with the `pip install` line for it."""
