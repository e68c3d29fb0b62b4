"""The folder in SENTINEL_HOME in which `sentinel network up` keeps its chain, its keys and its options."""

import secrets
import shutil
from dataclasses import dataclass
from pathlib import Path

from pydantic import ValidationError

from sentinel_market.network.hosting.options import ShareOptions
from sentinel_market.network.keys.keystore import Keystore
from sentinel_market.network.manifest import Network, load_network
from sentinel_market.network.testnet.faucet_key import FAUCET_FILE_NAME
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.files import exists, is_dir, write_atomically
from sentinel_market.utils.settings import PasswordSource, Settings


@dataclass(frozen=True)
class NetworkFolder:
    """The files of a network. The folder is the SENTINEL_HOME of the operator's programs."""

    path: Path

    @classmethod
    def in_home(cls, settings: Settings) -> NetworkFolder:
        """Return the folder of a home's network. It need not exist."""
        return cls(settings.home / "network")

    @property
    def coordinator_file(self) -> Path:
        """The coordinator's network file, with the chain's own RPC URL. It exists once the contracts are deployed."""
        return self.path / "coordinator.json"

    @property
    def member_file(self) -> Path:
        """The network file of all other programs on this machine. They reach the chain through the coordinator."""
        return self.path / "network.json"

    @property
    def options_file(self) -> Path:
        """The options of the last start."""
        return self.path / "options.json"

    @property
    def join_line_file(self) -> Path:
        """The join line of the last start."""
        return self.path / "join-line.txt"

    @property
    def compatibility_file(self) -> Path:
        """The `COMPATIBILITY_TAG` of the last start."""
        return self.path / "compatibility.txt"

    @property
    def tls_file(self) -> Path:
        """The coordinator's private key and its certificates."""
        return self.path / "tls.pem"

    @property
    def chain_file(self) -> Path:
        """The state of the test chain."""
        return self.path / "chain.json.gz"

    @property
    def temporary_file(self) -> Path:
        """An empty file that marks the folder of a network on Hardhat. No other folder is ever deleted."""
        return self.path / "temporary"

    @property
    def faucet_file(self) -> Path:
        """The key of the faucet."""
        return self.path / FAUCET_FILE_NAME

    @property
    def keystore(self) -> Keystore:
        """The keys of the operator and of its verifiers."""
        return Keystore(self.path / "keys")

    @property
    def journal_dir(self) -> Path:
        """The transaction journals of the keys, which keep a restart from sending a transaction twice."""
        return self.path / "journal"

    def mark_temporary(self) -> None:
        """Let `discard_if_temporary` delete the folder. Raises ConfigError if it has keys, which may hold money."""
        if any(self.keystore.directory.glob("*")):
            raise ConfigError(
                f"{self.path} has another network's keys; choose another SENTINEL_HOME for --chain hardhat"
            )
        write_atomically(self.temporary_file, "")

    def discard_if_temporary(self) -> None:
        """Delete the files of a temporary network. The marker file is deleted last, so a retry can finish the job."""
        if not exists(self.temporary_file):
            return
        for path in self.path.iterdir():
            if is_dir(path):
                shutil.rmtree(path)
            elif path != self.temporary_file:
                path.unlink()
        self.temporary_file.unlink()

    def require_supported_release(self) -> None:
        """Raise ConfigError if this release cannot read the folder's network. Call it before any file is written."""
        if exists(self.coordinator_file) and not exists(self.temporary_file):
            load_network(self.coordinator_file)

    def holds(self, network: Network) -> bool:
        """Return whether this folder's network has the same contracts as `network`."""
        return exists(self.coordinator_file) and load_network(self.coordinator_file).contracts == network.contracts

    def read_join_line(self) -> str:
        """Return the join line of the last start."""
        return self.join_line_file.read_text(encoding="utf-8").strip()

    def read_options(self) -> ShareOptions | None:
        """Return the options of the network, or None if none is deployed."""
        if not exists(self.coordinator_file):
            return None
        try:
            return ShareOptions.model_validate_json(self.options_file.read_bytes())
        except ValidationError:
            raise ConfigError(f"{self.options_file} is damaged; restore it from a backup") from None

    def choose_password(self, settings: Settings) -> PasswordSource:
        """Return the keys' password, from the folder or the settings. If neither has it, write a random password."""
        file = self.path / "password"
        if exists(file):
            return PasswordSource(file=file)
        if settings.password.value is not None or settings.password.file is not None:
            return settings.password
        if self.keystore.identities():
            raise ConfigError(
                f"the keys in {self.keystore.directory} have your own password; set SENTINEL_PASSWORD or "
                "SENTINEL_PASSWORD_FILE as at the first start"
            )
        write_atomically(file, secrets.token_urlsafe(32) + "\n")
        return PasswordSource(file=file)


def find_join_line(settings: Settings, network: Network) -> str | None:
    """Return the line with which others join the network in use, or None if it has no coordinator."""
    folder = NetworkFolder.in_home(settings)
    if exists(folder.join_line_file) and folder.holds(network):
        return folder.read_join_line()
    if network.coordinator is None:
        return None
    # `network` has this machine's overrides, such as SENTINEL_CONFIRMATIONS. They must not change the digest.
    return load_network(settings.network_file).join_line(network.coordinator)
