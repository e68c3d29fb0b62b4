"""The client of the VerifierRegistry contract, in which the network's owner admits and removes verifiers."""

from sentinel_market.network.chain.abis import ZERO_ADDRESS
from sentinel_market.network.chain.contract import ContractClient
from sentinel_market.network.chain.transactor import TransactionReceipt


class VerifierRegistry(ContractClient):
    """The client of contracts/core/VerifierRegistry.sol. Use it as `ChainClient.registry`."""

    NAME = "VerifierRegistry"

    def list_verifiers(self, *, block: int | None = None) -> list[str]:
        """Return the accounts of the admitted verifiers, in ascending order."""
        return sorted(self._reader.call(self.functions.listVerifiers(), block=block), key=str.lower)

    def is_admitted(self, account: str, *, block: int | None = None) -> bool:
        """Return whether an account is a verifier now."""
        return bool(self._reader.call(self.functions.isAdmitted(account), block=block))

    def was_removed(self, account: str, *, block: int | None = None) -> bool:
        """Return whether the owner has removed an account. It can never be admitted again."""
        return bool(self._reader.call(self.functions.removedAt(account), block=block))

    def owner(self) -> str:
        """Return the account that admits and removes verifiers."""
        return str(self._reader.call(self.functions.owner()))

    def pending_owner(self) -> str | None:
        """Return the account that has been offered the ownership and has not accepted it yet, or None."""
        account: str = self._reader.call(self.functions.pendingOwner())
        return None if account == ZERO_ADDRESS else account

    def admit(self, account: str) -> TransactionReceipt:
        """Let an account verify jobs and countersign reports. The sender must be the owner."""
        return self._transactor.send(self.functions.admit(account), intent=f"admit the verifier {account}")

    def remove(self, account: str) -> TransactionReceipt:
        """Revoke a verifier permanently, which ends its jobs."""
        return self._transactor.send(self.functions.remove(account), intent=f"remove the verifier {account}")

    def transfer_ownership(self, account: str) -> TransactionReceipt:
        """Offer the ownership to an account, in place of any earlier offer. Nothing changes until it accepts."""
        call = self.functions.transferOwnership(account)
        return self._transactor.send(call, intent=f"offer the ownership to {account}")

    def accept_ownership(self) -> TransactionReceipt:
        """Become the owner. The ownership must have been offered to the sender."""
        return self._transactor.send(self.functions.acceptOwnership(), intent="accept the ownership")
