"""The base class of `Token`, `Market` and the other clients, which each call one contract."""

from typing import ClassVar

from web3.contract.contract import ContractFunctions

from sentinel_market.network.chain.reader import ChainReader
from sentinel_market.network.chain.transactor import Transactor


class ContractClient:
    """Calls one deployed contract, with the types of `protocol.market` in place of Solidity's structs.

    Reads take a `block`, where None means the newest. Writes wait for their confirmations.
    Amounts are integers in base units, the smallest unit of the currency.
    All methods raise TransactionRejectedError if the contract reverts, and ChainUnavailableError if no node answers.

    Attributes:
        NAME: The contract's name in the network file, and the name of its ABI file.
    """

    NAME: ClassVar[str]

    def __init__(self, reader: ChainReader, transactor: Transactor) -> None:
        self.address = reader.addresses[self.NAME]
        self._reader = reader
        self._transactor = transactor

    @property
    def functions(self) -> ContractFunctions:
        """The contract's functions in web3.py, as in `reader.call(market.functions.jobCount())`."""
        return self._reader.get_contract(self.NAME).functions
