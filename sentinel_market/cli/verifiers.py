"""`sentinel network verifiers`: list the verifiers that a submitter can choose for a job.

It combines the admissions on the chain with the coordinator's listings.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from sentinel_market.cli.common import CommandContext, command
from sentinel_market.cli.output import format_fields
from sentinel_market.utils.amounts import show_amount
from sentinel_market.utils.text import format_speed

if TYPE_CHECKING:  # These are slow to import.
    from sentinel_market.protocol.listing import Listing


@command("verifiers", example="sentinel network verifiers\nsentinel network verifiers --json")
def verifiers(context: CommandContext) -> None:
    """List the verifiers that the network's owner has admitted.

    Price, hardware and compute classes are self-reported.
    """
    from sentinel_market.network.connect import connect_coordinator

    with connect_coordinator(context.reader) as coordinator:
        listings = coordinator.get_listings()
    online = {listing.account.lower(): listing for listing in listings if listing.role == "verifier"}
    known = [(account, online.get(account.lower())) for account in context.reader.registry.list_verifiers()]
    known.sort(key=lambda verifier: verifier[1] is None)  # Online verifiers come first.
    paragraphs = [format_fields(_describe_verifier(*verifier)) for verifier in known]
    if known:
        paragraphs.append("A quote chooses among them, unless --verifier names one.")
    text = "\n\n".join(paragraphs) or "No verifier is admitted. The owner runs: sentinel network admit ADDRESS"
    context.print_result({"verifiers": [_verifier_json(*verifier) for verifier in known]}, text)


def _describe_verifier(account: str, listing: Listing | None) -> Iterator[tuple[str, str]]:
    yield "Verifier", account
    if listing is None:
        yield "Online", "not listed"
    else:
        machine = listing.machine
        if listing.name:
            yield "Name", listing.name
        yield "Online", "yes, but busy" if listing.is_busy else "yes"
        yield "Price", f"{show_amount(listing.hourly_price)} an hour"
        memory = (machine.gpu_bytes or machine.host_bytes) / 1e9
        yield "Hardware", f"{machine.device}, {memory:.1f} GB free"
        for compute_class in machine.classes:
            yield "Class", f"{compute_class}, {format_speed(machine.class_flops(compute_class))}"


def _verifier_json(account: str, listing: Listing | None) -> dict[str, Any]:
    if listing is None:
        return {"account": account, "name": "", "online": False, "hourly_price": None, "machine": None}
    return {
        "account": account,
        "name": listing.name,
        "online": True,
        "hourly_price": str(listing.hourly_price),
        "machine": listing.machine.model_dump(),
    }
