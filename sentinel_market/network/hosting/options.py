"""The options of `sentinel network up`: their defaults, and which of them a later start may change.

A network stores its options for the next start. In this module, `given` holds only the options that the operator has
named this time, and `stored` holds those of the last start.
"""

import ipaddress
import os
import re
from typing import Any, Final, Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from sentinel_market.engine.config.spec import Digest
from sentinel_market.network.chain.deployer import ACCEPTANCE_SECONDS, DeploymentParameters, require_safe_periods
from sentinel_market.network.identity import resolve_account, resolve_submitters
from sentinel_market.network.keys import Keystore
from sentinel_market.network.manifest import STORE_URL_PATTERN
from sentinel_market.network.testnet.process import HOST
from sentinel_market.protocol.listing import MAX_PRIVATE_SUBMITTERS
from sentinel_market.protocol.rounds import MAX_UNRECORDED_SECONDS
from sentinel_market.protocol.signing import parse_address
from sentinel_market.utils.amounts import Currency, parse_amount
from sentinel_market.utils.errors import ConfigError
from sentinel_market.utils.settings import Settings, host_of

TEST_TOKEN: Final = "test"
"""The value of `--token` that deploys an ERC-20 which anybody can mint."""
COIN: Final = Currency("the chain's coin", 18)
_NO_CLASS: Final = "none"
"""The value of `--slashing-class` that empties the list."""
_MAX_AMOUNT: Final = 2**80
_NUMBER: Final = re.compile("[0-9]+|0[xX][0-9a-fA-F]*")
_HOST_NAME: Final = re.compile(r"(?!-)[A-Za-z0-9-]{1,63}(\.(?!-)[A-Za-z0-9-]{1,63})*")
_FIXED: Final = (
    "chain",
    "token",
    "verifier",
    "countersignatures",
    "min_stake",
    "min_deposit",
    "fee_bps",
    "grace_minutes",
    "slashable_minutes",
    "confirmations",
)
"""The options that cannot change after the first start, because the deployment has used them."""
_TEST_TOKEN_DEFAULTS: Final = {"countersignatures": 1, "min_stake": "0.1", "grace_minutes": 20, "slashable_minutes": 40}


class ShareOptions(BaseModel):
    """The options of `sentinel network up`, under their own names. The defaults assume real money.

    Attributes:
        rpc: The endpoints of the chain. Without any, the network has a test chain of its own.
        chain: The node of that test chain. Anvil saves its state, and Hardhat does not.
        token: The address of the ERC-20 of stake and pay, or `test`.
        behind_proxy: Whether a reverse proxy does TLS, so that the coordinator serves plain HTTP on loopback.
        database: The URL of the coordinator's PostgreSQL database. None uses a file.
        blobs: The S3 URL at which the coordinator keeps the jobs' data and checkpoints. None uses files.
        relay: The URL of the Valkey server for the tensors of pipelines. None uses the coordinator's memory.
        store_url: See `Manifest.store_url`. It may change, and the network then has a new join line.
        max_*_gb: The coordinator's limits of the same names. None leaves its default.
        device: The device of the operator's verifiers. With None they choose, as `sentinel join` does.
        private_for: The submitters for which the operator's verifiers serve models that are not public.
        verifier: The accounts that are admitted at the start. Without any, the operator runs `min_verifiers`.
        slashing_class: See `Manifest.slashing_classes`. They may change, and the network then has a new join line.
        contact_seconds, gas_price, storage_price: See `Manifest`, but as decimal numbers. They may change too.
        countersignatures, min_stake, min_deposit: See `Deployment`. The amounts are decimal numbers of the currency.
        fee_bps: The operator's fee on all pay, in basis points.
        grace_minutes: How long a closed job can still record and pay its last steps.
        slashable_minutes: How long a worker can still be reported after it has left a job.
        faucet_cap: The most gas that the faucet gets in a day, as a decimal number of the chain's coin.
        confirmations: The depth at which a block is considered final.
    """

    model_config = ConfigDict(frozen=True, extra="forbid")

    port: int = 8700
    rpc: tuple[str, ...] = Field(default=(), repr=False)
    chain: Literal["anvil", "hardhat"] = "anvil"
    token: str = TEST_TOKEN
    behind_proxy: bool = False
    database: str | None = Field(default=None, repr=False)
    blobs: str | None = None
    relay: str | None = Field(default=None, repr=False)
    store_url: str | None = Field(default=None, pattern=STORE_URL_PATTERN)
    max_account_gb: int | None = None
    max_job_gb: int | None = None
    max_unaccepted_gb: int | None = None
    max_blob_gb: int | None = None
    max_relay_gb: int | None = None
    device: str | None = None
    private_for: tuple[str, ...] = Field(default=(), max_length=MAX_PRIVATE_SUBMITTERS)
    verifier: tuple[str, ...] = ()
    slashing_class: tuple[Digest, ...] = Field(default=(), max_length=256)
    contact_seconds: int = 60
    gas_price: str = "0.03"
    storage_price: str = "0.001"  # A little more than object storage costs, in dollars.
    countersignatures: int = 2
    min_stake: str = "1"
    min_deposit: str = "0.01"
    fee_bps: int = 200
    grace_minutes: int = 180  # Twice the time in which a home link exchanges 8B weights, with a margin.
    slashable_minutes: int = 5760  # A judge must replay the longest update within an eighth of this period.
    faucet_cap: str = "0.5"
    confirmations: int = 3

    @property
    def min_verifiers(self) -> int:
        """The verifiers needed to slash: a reporter and its countersigners, plus a spare one with real money."""
        return self.countersignatures + (1 if self.token == TEST_TOKEN else 2)

    def parse_prices(self, currency: Currency) -> tuple[int, int]:
        """Return the gas price and the storage price in base units. Raises ConfigError."""
        gas_price = _parse_amount_option("--gas-price", self.gas_price, currency)
        return gas_price, _parse_amount_option("--storage-price", self.storage_price, currency)

    def parse_faucet_cap(self) -> int:
        """Return the faucet's daily gas in wei, which is 0 with a real token. Raises ConfigError."""
        return _parse_amount_option("--faucet-cap", self.faucet_cap, COIN) if self.token == TEST_TOKEN else 0


def normalize_options(given: dict[str, Any], settings: Settings, *, is_shared: bool) -> dict[str, Any]:
    """Add the options from the environment, and convert names to addresses.

    Raises:
        UserError: A URL, an address or the name of an identity is wrong, or an option needs `--share`.
    """
    if not is_shared and "behind_proxy" in given:
        raise ConfigError("--behind-proxy needs a public port; add --share HOST")
    from_environment = {
        "rpc": settings.rpc,
        "database": os.environ.get("SENTINEL_DATABASE"),
        "blobs": os.environ.get("SENTINEL_BLOBS"),
        "relay": os.environ.get("SENTINEL_RELAY"),
    }
    options: dict[str, Any] = {name: value for name, value in from_environment.items() if value} | given
    for url in options.get("rpc", ()):
        if not re.fullmatch("https?://[!-~]+", url):
            raise ConfigError(f"--rpc: {host_of(url)!r} is no URL that starts with http:// or https://")
    keystore = Keystore(settings.keys_dir)
    if "verifier" in options:
        accounts = {resolve_account(keystore, text) for text in options["verifier"]}
        options["verifier"] = tuple(sorted(accounts, key=str.lower))
    if "private_for" in options:
        options["private_for"] = resolve_submitters(keystore, options["private_for"])
    if options.get("token", TEST_TOKEN) != TEST_TOKEN:
        options["token"] = parse_address(options["token"])
    return options


def resolve_options(given: dict[str, Any], stored: ShareOptions | None) -> ShareOptions:
    """Merge the given options with those of the stored network, or else with the defaults.

    Raises:
        ConfigError: The options contradict each other or the stored network.
    """
    if "slashing_class" in given:
        given = given | {"slashing_class": _parse_class_ids(given["slashing_class"])}
    if given.get("store_url") == "none":
        given = given | {"store_url": None}
    _require_usable_chain(given, stored)
    defaults = _choose_defaults(given) if stored is None else dict(stored)
    try:
        options = ShareOptions(**defaults | given)
    except ValidationError as error:
        problem = error.errors()[0]
        flag = option_flag(str(problem["loc"][0]))
        raise ConfigError(f"{flag} {problem['input']!r} is not allowed; see `sentinel network up --help`") from None
    options.parse_faucet_cap()  # This call only validates: it raises ConfigError for a malformed amount.
    if options.store_url and not options.blobs:
        raise ConfigError(f"--store-url {options.store_url} needs S3; add --blobs s3://BUCKET/PREFIX")
    if stored is not None:
        _require_same_network(options, stored)
    elif options.token != TEST_TOKEN and 0 < len(options.verifier) < options.min_verifiers:
        raise ConfigError(
            f"this network needs {options.min_verifiers} verifiers to slash while one is away, and --verifier names "
            f"{len(options.verifier)}; name more verifiers, or omit --verifier to run your own"
        )
    return options


def check_options(given: dict[str, Any], stored: ShareOptions | None, host: str | None) -> None:
    """Raise ConfigError for a wrong option. This does not read the chain, so it assumes a currency with 18 decimals."""
    options = resolve_options(given, stored)
    contract_parameters(options, Currency("the network's currency", COIN.decimals), operator="")
    public_url(host or HOST, options)


def _parse_class_ids(texts: tuple[str, ...]) -> tuple[str, ...]:
    """Return the ids of `--slashing-class`. They are sorted, so that their order does not change the join line."""
    if texts == (_NO_CLASS,):
        return ()
    for text in texts:
        if not re.fullmatch("[0-9a-f]{64}", text):
            raise ConfigError(
                f"--slashing-class {text!r} is no id; give the 64 digits that `sentinel doctor --device cuda` prints, "
                f"or only {_NO_CLASS}"
            )
    return tuple(sorted(set(texts)))


def _require_usable_chain(given: dict[str, Any], stored: ShareOptions | None) -> None:
    chain = given.get("chain")
    has_other_chain = "rpc" in given or (stored is not None and stored.rpc)
    if chain is not None and has_other_chain:
        raise ConfigError(
            f"--chain {chain} starts a test chain, but this network has the chain of --rpc or SENTINEL_RPC; leave "
            "--chain out, or make a new network without those in another SENTINEL_HOME"
        )
    for name in ("database", "blobs"):
        if chain == "hardhat" and name in given:
            raise ConfigError(
                f"the data of {option_flag(name)} or SENTINEL_{name.upper()} would outlive the chain of --chain "
                "hardhat; leave one of them out"
            )


def _choose_defaults(given: dict[str, Any]) -> dict[str, Any]:
    if "rpc" in given and "token" not in given:
        raise ConfigError("--rpc needs the currency too; add --token ADDRESS, or --token test for test tokens")
    is_test_money = given.get("token", TEST_TOKEN) == TEST_TOKEN
    if "rpc" not in given and not is_test_money:
        raise ConfigError(f"--token {given['token']} needs its chain; add --rpc URL")
    defaults = dict(_TEST_TOKEN_DEFAULTS) if is_test_money else {}
    if "rpc" not in given:
        defaults["confirmations"] = 0  # The network's own test chain never reorganizes.
        defaults["faucet_cap"] = "10000"  # A test chain's coin is free.
    return defaults


def _require_same_network(options: ShareOptions, stored: ShareOptions) -> None:
    advice = "leave the option out, or make a new network with another SENTINEL_HOME"
    if options.rpc and not stored.rpc:
        raise ConfigError(f"--rpc does not fit this network, which has its own test chain; {advice}")
    if options.behind_proxy and not stored.behind_proxy:
        raise ConfigError(f"--behind-proxy does not fit this network, whose members pin its certificate; {advice}")
    for name in _FIXED:
        value = getattr(stored, name)
        if getattr(options, name) != value:
            if isinstance(value, tuple):
                value = ", ".join(value) or "the operator's own"
            raise ConfigError(f"{option_flag(name)} cannot change, and this network was made with {value}; {advice}")


def option_flag(name: str) -> str:
    """Return the command-line flag of a field."""
    return "--" + name.replace("_", "-")


def to_arguments(given: dict[str, Any]) -> list[str]:
    """Convert options back to command-line arguments."""
    arguments = []
    for name, value in given.items():
        if value is True:
            arguments.append(option_flag(name))
        else:
            parts = value if isinstance(value, tuple) else (value,)
            arguments += [f"{option_flag(name)}={part}" for part in parts]
    return arguments


def public_url(host: str, options: ShareOptions) -> str:
    """Return the coordinator's public URL. A host may end in `:PORT`, if a router or a proxy has another port.

    Raises:
        ConfigError: The host is no name and no IP address.
    """
    match = re.fullmatch(r"(\[.*\]|[^:]*):([0-9]{1,5})", host)
    default_port = 443 if options.behind_proxy else options.port
    name = match[1] if match else host
    port = int(match[2]) if match else default_port
    try:
        address = ipaddress.ip_address(name.removeprefix("[").removesuffix("]"))
        # For any host but 127.0.0.1, the coordinator listens on all interfaces, unless it is behind a proxy.
        is_loopback = (getattr(address, "ipv4_mapped", None) or address).is_loopback
        listens_publicly = str(address) != HOST and not options.behind_proxy
        if is_loopback and listens_publicly:
            raise ConfigError(f"--share {host!r} cannot be used; for a network of this machine alone, give {HOST}")
        is_valid = not address.is_unspecified and "%" not in name
        name = f"[{address}]" if address.version == 6 else str(address)
    except ValueError:
        # The system would read a name that ends in a number, such as 127.1, as an IP address.
        is_valid = _HOST_NAME.fullmatch(name) is not None and not _NUMBER.fullmatch(name.rpartition(".")[2])
    if not is_valid or not 0 < port < 2**16:
        raise ConfigError(
            f"--share {host!r} is no host; give the name or the IP address under which others reach this machine"
        )
    return f"https://{name}" if port == 443 else f"https://{name}:{port}"


def contract_parameters(
    options: ShareOptions, currency: Currency, *, operator: str, confirmation_minutes: int = 0
) -> DeploymentParameters:
    """Return the parameters of the deployment. The operator is the first owner, and gets the fees.

    Args:
        confirmation_minutes: The time to allow for confirmations. A verifier sees a new or closed job only after them.

    Raises:
        ConfigError: An amount or a period is wrong.
    """
    min_stake = _parse_amount_option("--min-stake", options.min_stake, currency)
    min_deposit = _parse_amount_option("--min-deposit", options.min_deposit, currency)
    # A drop needs no countersignature, so it must cost less than a slash.
    if not 0 < min_deposit <= min_stake // 4:
        raise ConfigError(
            f"--min-deposit is {options.min_deposit}; choose more than 0, and at most a quarter of --min-stake "
            f"{options.min_stake}"
        )
    options.parse_prices(currency)  # A mistake must show before the deployment is paid for.
    parameters = DeploymentParameters(
        owner=operator,
        min_stake=min_stake,
        min_deposit=min_deposit,
        countersignatures=options.countersignatures,
        acceptance_period=ACCEPTANCE_SECONDS + 60 * confirmation_minutes,
        grace_period=60 * options.grace_minutes,
        slashable_period=60 * options.slashable_minutes,
        coordinator=operator,
        coordinator_fee_bps=options.fee_bps,
        currency=currency,
        token=None if options.token == TEST_TOKEN else options.token,
    )
    require_safe_periods(parameters)
    min_grace_minutes = MAX_UNRECORDED_SECONDS // 60 + confirmation_minutes + 1
    if options.grace_minutes < min_grace_minutes:
        raise ConfigError(
            f"with --confirmations {options.confirmations}, a grace period of {options.grace_minutes} minutes can end "
            f"before a job's last steps are paid; choose at least --grace-minutes {min_grace_minutes} and "
            f"--slashable-minutes {2 * min_grace_minutes}"
        )
    return parameters


def _parse_amount_option(flag: str, text: str, currency: Currency) -> int:
    try:
        amount = parse_amount(text, currency.decimals)
    except ValueError as error:
        raise ConfigError(f"{flag}: {error}; give a number of {currency.symbol}") from None
    if amount >= _MAX_AMOUNT:
        raise ConfigError(f"{flag} {text} is too large; choose less")
    return amount
