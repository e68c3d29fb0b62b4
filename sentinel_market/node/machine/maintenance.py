"""The periodic tasks of workers and verifiers: withdraw pay and unbonded stake, and delete old files."""

import logging
import shutil
from collections.abc import Collection

from sentinel_market.network.chain.vault import Account
from sentinel_market.network.transport.partial import sweep_downloads
from sentinel_market.node.participant import Participant
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.errors import TransactionRejectedError
from sentinel_market.utils.files import disk_errors

log = logging.getLogger(__name__)


@disk_errors()
def collect_money(participant: Participant) -> Account:
    """Withdraw the balance and the unbonded stake, and return the account as it was before.

    Raises:
        RecoverableError: The chain does not answer, or the disk has failed.
    """
    chain = participant.chain
    block = chain.block_number()
    account = chain.vault.get_account(participant.account, block=block)
    balance = account.withdrawable(chain.reader.block_time(block))
    if balance:
        try:
            chain.vault.withdraw(participant.account)
            log.info("Withdrew %s.", show_amount(balance))
        except TransactionRejectedError as error:
            log.warning("The balance of %s stays in the vault: %s", show_amount(balance), error)
    return account


def remove_old_files(participant: Participant, keep: Collection[str]) -> None:
    """Delete the folders of all jobs, except those with an id in `keep`, and the downloads that have expired."""
    sweep_downloads()
    for folder in participant.directory.glob("*/"):
        if folder.name not in keep:
            shutil.rmtree(folder, ignore_errors=True)
