"""The first transactions of a shared network: deploying the contracts, and funding the operator's programs.

A shared network is one that others can join, and its *operator* runs `sentinel network up --share`. The operator's
*programs* are a verifier and an arbitrator, unless the options name other accounts for those roles. Each has an
identity: an account that owns the money, and a hot key that signs the work. `shared.py` calls this at every start.
"""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from typing import Final

from sentinel_market.chain.client import ChainClient
from sentinel_market.chain.deployer import DeploymentParameters, deploy_contracts, read_currency
from sentinel_market.chain.keys.keystore import Identity
from sentinel_market.chain.network import Network
from sentinel_market.chain.plan import TransactionPlan
from sentinel_market.chain.reader import ChainReader, read_chain_id
from sentinel_market.chain.rpc import FallbackProvider
from sentinel_market.chain.staking import deposit_stake
from sentinel_market.chain.transactor import Transactor
from sentinel_market.local.network_folder import NetworkFolder
from sentinel_market.local.share_options import TEST_TOKEN, ShareOptions, contract_parameters
from sentinel_market.utils.amounts import TEST_CURRENCY, format_amount
from sentinel_market.utils.errors import ConfigError

OPERATOR: Final = "operator"
"""The identity that deploys, funds the verifier and the arbitrator, and gets the coordinator's fee."""
VERIFIER: Final = "verifier"
ARBITRATOR: Final = "arbitrator"

_COIN_DECIMALS: Final = 18
_DEPLOYMENT_GAS: Final = 16_000_000
_ACCOUNT_GAS: Final = 1_000_000
"""The gas for an account's own few transactions, such as the deposit of its stake."""
_HOT_KEY_GAS: Final = {VERIFIER: 20_000_000, ARBITRATOR: 5_000_000}
"""The verifier's gas pays for about a hundred round records, and the arbitrator's for about fifteen rulings."""
_STAKE_IN_FEES: Final = 16
"""The verifier's stake, as a multiple of the arbitration fee. It covers the bonds of eight violation reports."""


def list_own_roles(options: ShareOptions) -> list[str]:
    """Return the roles that the operator runs because no other account is named. Each has an identity of its name."""
    roles = []
    if not options.verifier:
        roles.append(VERIFIER)
    if not options.arbitrator:
        roles.append(ARBITRATOR)
    return roles


class Bootstrapper:
    """Creates the operator's keys, deploys the contracts, and funds the operator's verifier and arbitrator.

    Each step is safe to repeat, so the same command finishes an interrupted start.

    Args:
        rpc: The URLs of the chain's own nodes, not those of the coordinator's proxy.
        password: The password of all keys in the folder.
    """

    def __init__(self, folder: NetworkFolder, options: ShareOptions, *, rpc: tuple[str, ...], password: str) -> None:
        self._folder = folder
        self._options = options
        self._rpc = rpc
        self._password = password
        self._keystore = folder.keystore
        self.identities = {name: self._ensure_identity(name) for name in (OPERATOR, *list_own_roles(options))}

    def deploy(self, plan: TransactionPlan) -> Network:
        """Deploy the contracts, and return the new network.

        Call `plan.acknowledge` when the network is saved. Until then, another call returns the same deployment.

        Raises:
            ConfigError: The operator's account lacks money. Nothing was sent.
        """
        options = self._options
        currency = TEST_CURRENCY if options.token == TEST_TOKEN else read_currency(self._rpc, options.token)
        parameters = contract_parameters(
            options,
            currency,
            arbitrators=options.arbitrator or (self.identities[ARBITRATOR].account,),
            fee_account=self.identities[OPERATOR].account,
        )
        self._require_funds(parameters)
        network = deploy_contracts(
            self._rpc,
            parameters,
            key=self._keystore.open_cold(OPERATOR, self._password),
            confirmations=options.confirmations,
            journal_dir=self._folder.journal_dir,
            plan=plan,
        )
        verifiers = options.verifier or (self.identities[VERIFIER].account,)
        return replace(network, verifiers=verifiers, publishers=options.publisher)

    def fund_programs(self, network: Network) -> None:
        """Give each of the operator's programs gas and a registered hot key, and the verifier its stake."""
        with closing(ChainClient.connect(network)) as reader:
            for role in list_own_roles(self._options):
                identity = self.identities[role]
                account = reader.vault.get_account(identity.account)
                stake = account.free_stake + account.locked_stake
                lacks_stake = role == VERIFIER and stake < reader.deployment.min_stake
                if account.hot_key is None or lacks_stake:
                    deposit = _STAKE_IN_FEES * reader.deployment.arbitration_fee - stake if lacks_stake else 0
                    with closing(self._connect(network, OPERATOR)) as chain:
                        _send_gas(chain, identity)
                        self._top_up_wallet(chain, identity, deposit)
                    with closing(self._connect(network, role)) as chain:
                        deposit_stake(chain, deposit, hot_key=identity.hot)

    def _ensure_identity(self, name: str) -> Identity:
        if self._keystore.has(name):
            return self._keystore.get(name)
        return self._keystore.complete(name, self._password, light=self._options.token == TEST_TOKEN)

    def _connect(self, network: Network, name: str) -> ChainClient:
        key = self._keystore.open_cold(name, self._password)
        return ChainClient.connect(network, key=key, journal_dir=self._folder.journal_dir)

    def _require_funds(self, parameters: DeploymentParameters) -> None:
        """Raise one ConfigError that names all the gas and money that the operator lacks for the first start.

        Nothing is checked after the operator's first transaction, because an interrupted start has spent some money.
        """
        operator = self.identities[OPERATOR].account
        roles = list_own_roles(self._options)
        provider = FallbackProvider(self._rpc)
        chain_id = read_chain_id(provider)
        reader = ChainReader(provider, {} if parameters.token is None else {"Token": parameters.token})
        nonce = int(reader.request("eth_getTransactionCount", operator, "pending"), 16)
        if nonce > 0:
            return
        gas = _DEPLOYMENT_GAS + sum(_ACCOUNT_GAS + _HOT_KEY_GAS[role] for role in roles)
        cost = gas * Transactor(reader, chain_id=chain_id, confirmations=0).gas_price()
        missing_wei = cost - reader.gas_balance(operator)
        needs = [f"{_format_coin_request(missing_wei)} of the chain's coin for gas"] if missing_wei > 0 else []
        if parameters.token is not None and VERIFIER in roles:
            wallet = reader.call(reader.get_contract("Token").functions.balanceOf(operator))
            missing = _STAKE_IN_FEES * parameters.arbitration_fee - wallet
            if missing > 0:
                currency = parameters.currency
                needs.append(f"{format_amount(missing, currency.decimals)} {currency.symbol} for the verifier's stake")
        if needs:
            raise _missing_money_error(operator, " and ".join(needs), chain_id)

    def _top_up_wallet(self, chain: ChainClient, identity: Identity, deposit: int) -> None:
        """Top up an identity's wallet to its deposit. Test money is minted, and real money comes from the operator."""
        network = chain.network
        missing = deposit - chain.token.balance_of(identity.account)
        if missing <= 0:
            return
        if self._options.token == TEST_TOKEN:
            chain.transactor.send(
                chain.token.functions.faucet(identity.account, missing), intent="mint the verifier's stake"
            )
        elif missing <= chain.token.balance_of(chain.address):
            chain.token.transfer(identity.account, missing)
        else:
            needs = f"{format_amount(missing, network.decimals)} {network.symbol} for the verifier's stake"
            raise _missing_money_error(chain.address, needs, network.chain_id)


def _send_gas(chain: ChainClient, identity: Identity) -> None:
    """Send the operator's coin to each key of an identity that has less than half of its gas."""
    price = chain.transactor.gas_price()
    for address, gas in ((identity.account, _ACCOUNT_GAS), (identity.hot, _HOT_KEY_GAS[identity.name])):
        if 2 * chain.gas_balance(address) >= gas * price:
            continue
        # The operator must keep some gas for its own transactions.
        missing = (gas + _ACCOUNT_GAS) * price - chain.gas_balance()
        if missing > 0:
            needs = f"{_format_coin_request(missing)} of the chain's coin for gas"
            raise _missing_money_error(chain.address, needs, chain.network.chain_id)
        chain.transactor.send_coin(address, gas * price)


def _missing_money_error(operator: str, needs: str, chain_id: int) -> ConfigError:
    return ConfigError(f"send {needs} to {operator} on chain {chain_id}, then run the same command again")


def _format_coin_request(wei: int) -> str:
    """Return how much coin to ask for: a quarter more, because fees change, rounded up to two significant digits."""
    wei += wei // 4
    unit = 10 ** max(0, len(str(wei)) - 2)
    rounded_up = (wei + unit - 1) // unit * unit
    return format_amount(rounded_up, _COIN_DECIMALS)
