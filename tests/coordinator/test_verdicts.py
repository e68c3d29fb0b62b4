"""Where arbitrators meet: only a member of the case's committee is heard, and what it signed comes back as it was."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator

import httpx
import pytest
from fastapi.testclient import TestClient

from sentinel_market.chain import eip712, signing
from sentinel_market.coordinator import CoordinatorSettings, create_app
from sentinel_market.wire.dto import VerdictOfMember as Verdict
from sentinel_market.wire.http_client import CoordinatorClient, Refused
from tests.coordinator.conftest import CHAIN_ID, CONTRACTS, STRANGER, FakeChain

CASE, OTHER = bytes([0xAB]) * 32, bytes([0xCD]) * 32
COURT = "0x" + "c4" * 20
MEMBERS = [signing.HotKey(bytes([5]) * 31 + bytes([number])) for number in (1, 2, 3)]


@pytest.fixture
def client(settings: CoordinatorSettings, chain: FakeChain) -> Iterator[CoordinatorClient]:
    """A coordinator that knows an old committee, the present one, and a case before each."""
    chain.add("CommitteeArbitrator", "SetAdded", setVersion=1, members=[STRANGER.address], threshold=1)
    chain.add("CommitteeArbitrator", "DisputeCreated", caseId=OTHER, court=COURT, setVersion=1)
    members = [one.address for one in MEMBERS]
    chain.add("CommitteeArbitrator", "SetAdded", setVersion=2, members=members, threshold=2)
    chain.add("CommitteeArbitrator", "DisputeCreated", caseId=CASE, court=COURT, setVersion=2)
    app = create_app(dataclasses.replace(settings, contracts={**CONTRACTS, "ViolationCourt": COURT}))
    with TestClient(app) as http:
        app.state.service.indexer.tick()

        def forward(request: httpx.Request) -> httpx.Response:
            """The test client is built on another HTTP library than ours."""
            answer = http.request(
                request.method, str(request.url), content=request.read(), headers=dict(request.headers)
            )
            return httpx.Response(answer.status_code, content=answer.content)

        yield CoordinatorClient("http://testserver", transport=httpx.MockTransport(forward))


def verdict(member: int, ruling: int = 2, case_id: bytes = CASE, key: signing.HotKey | None = None) -> Verdict:
    unsigned = "0x" + "0" * 130
    said = Verdict(
        case_id=case_id.hex(), member=member, ruling=ruling, transcript="11" * 32, deadline=99, signature=unsigned
    )
    domain = eip712.Domain("ViolationCourt", "1", CHAIN_ID, COURT)
    signature = (key or MEMBERS[member]).sign(eip712.digest(domain, said.message()))
    return said.model_copy(update={"signature": "0x" + signature.hex()})


def test_members_read_what_members_signed(client: CoordinatorClient) -> None:
    assert client.verdicts_of_members(CASE) == []
    for one in (verdict(2), verdict(0), verdict(0), verdict(0, ruling=1)):
        client.post_verdict_of_member(one)
    assert client.verdicts_of_members(CASE) == [verdict(0, ruling=1), verdict(0), verdict(2)]
    assert client.verdicts_of_members(OTHER) == []


@pytest.mark.parametrize(
    ("said", "code"),
    [
        (verdict(1, key=MEMBERS[0]), "not-a-member"),
        (verdict(0, key=STRANGER), "not-a-member"),
        (verdict(1).model_copy(update={"ruling": 1}), "not-a-member"),
        (verdict(0, case_id=OTHER), "not-a-member"),
        (verdict(0, case_id=bytes(32)), "unknown-case"),
    ],
)
def test_nobody_else_is_heard(client: CoordinatorClient, said: Verdict, code: str) -> None:
    with pytest.raises(Refused) as refused:
        client.post_verdict_of_member(said)
    assert refused.value.code == code
    assert client.verdicts_of_members(CASE) == []
