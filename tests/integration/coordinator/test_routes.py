"""Every route of the coordinator against every role, and against requests generated from its OpenAPI schema."""

import contextlib
import enum
import json
import socket
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import partial
from typing import Any
from urllib.parse import urlencode

import httpx
import pytest
import requests
import schemathesis
from eth_account import Account
from fastapi.routing import iter_route_contexts
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from schemathesis.specs.openapi import checks
from schemathesis.specs.openapi.adapter import responses
from starlette.routing import Mount

from sentinel_market.coordinator.app import get_openapi_schema
from sentinel_market.coordinator.gateway.rpc_filter import METHODS
from sentinel_market.coordinator.wheel import build_wheel
from sentinel_market.network.transport.api import MAX_WAIT_SECONDS, TOKEN_SECONDS, FaucetRequest, sign_access_token
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import sign_message
from sentinel_market.protocol.relay import TensorKey
from sentinel_market.protocol.signing import SigningKey
from sentinel_market.protocol.status import Status
from sentinel_market.utils.blobs import digest_blob
from testbed.coordinator import RunningCoordinator
from testbed.jobs_on_chain import encode_calldata
from testbed.localnet import Party, new_key
from testbed.small_job import DATA, make_listing
from tests.integration.coordinator.support import Parties, Pipelines, PostedJob, Server, get_status, make_finding
from tests.support.open_runs import open_pool

pytestmark = pytest.mark.chain


class Audience(enum.Enum):
    ANYBODY = enum.auto()
    MACHINES = enum.auto()
    WORKERS = enum.auto()
    STATUS_AUTHORS = enum.auto()
    STATUS_READERS = enum.auto()
    JUDGES = enum.auto()
    FEED_READERS = enum.auto()
    BLOB_READERS = enum.auto()
    SIZE_READERS = enum.auto()
    PARTIES = enum.auto()
    TENSOR_SENDERS = enum.auto()
    TENSOR_READERS = enum.auto()


READER = {Audience.FEED_READERS, Audience.STATUS_READERS}
PARTY = READER | {Audience.BLOB_READERS, Audience.SIZE_READERS, Audience.PARTIES}
STAKER = {Audience.MACHINES, Audience.WORKERS, Audience.STATUS_AUTHORS, Audience.STATUS_READERS}
VERIFIER = {Audience.MACHINES, Audience.JUDGES}
JOBS_VERIFIER = PARTY | VERIFIER | {Audience.STATUS_AUTHORS, Audience.TENSOR_READERS}
TENSOR_PATH = "/jobs/{job}/relay/{run}/{cursor}/{stage}/{direction}/{microbatch}"


@dataclass(frozen=True)
class RouteSpec:
    """Who may use a route, and the status that they get."""

    audience: Audience
    status: int = 200


ROUTES = {
    ("GET", "/jobs/{job}/blobs/{digest}"): RouteSpec(Audience.BLOB_READERS),
    ("HEAD", "/jobs/{job}/blobs/{digest}"): RouteSpec(Audience.SIZE_READERS),
    ("PUT", "/jobs/{job}/blobs/{digest}"): RouteSpec(Audience.PARTIES, 204),
    ("PUT", "/jobs/{job}/uploads/{digest}"): RouteSpec(Audience.PARTIES),
    ("POST", "/jobs/{job}/uploads/{digest}"): RouteSpec(Audience.PARTIES),
    ("GET", "/jobs/{job}/feed"): RouteSpec(Audience.FEED_READERS),
    ("POST", "/jobs/{job}/feed"): RouteSpec(Audience.PARTIES, 204),
    ("PUT", TENSOR_PATH): RouteSpec(Audience.TENSOR_SENDERS, 204),
    ("GET", TENSOR_PATH): RouteSpec(Audience.TENSOR_READERS),
    ("GET", "/jobs/{job}/relay/{run}/{cursor}"): RouteSpec(Audience.TENSOR_READERS),
    ("PUT", "/jobs/{job}/file"): RouteSpec(Audience.PARTIES, 204),
    ("PUT", "/jobs/{job}/status"): RouteSpec(Audience.STATUS_AUTHORS),
    ("GET", "/jobs/{job}/statuses"): RouteSpec(Audience.STATUS_READERS),
    ("GET", "/reported-jobs"): RouteSpec(Audience.JUDGES),
    ("GET", "/verifier-news"): RouteSpec(Audience.JUDGES),
    ("PUT", "/listings/{role}"): RouteSpec(Audience.WORKERS, 204),
    ("DELETE", "/listings/{role}"): RouteSpec(Audience.MACHINES, 204),
    ("POST", "/speed-test"): RouteSpec(Audience.MACHINES, 204),
    ("GET", "/jobs/{job}/file"): RouteSpec(Audience.ANYBODY),
    ("GET", "/listings"): RouteSpec(Audience.ANYBODY),
    ("GET", "/open-jobs"): RouteSpec(Audience.ANYBODY),
    ("GET", "/caps"): RouteSpec(Audience.ANYBODY),
    ("GET", "/manifest"): RouteSpec(Audience.ANYBODY),
    ("GET", "/wheel/{filename}"): RouteSpec(Audience.ANYBODY),
    ("POST", "/rpc"): RouteSpec(Audience.ANYBODY),
    ("POST", "/faucet"): RouteSpec(Audience.ANYBODY, 204),
    ("GET", "/healthz"): RouteSpec(Audience.ANYBODY),
    ("HEAD", "/healthz"): RouteSpec(Audience.ANYBODY),
    ("GET", "/openapi.json"): RouteSpec(Audience.ANYBODY),
    ("GET", "/metrics"): RouteSpec(Audience.ANYBODY),
    ("GET", "/"): RouteSpec(Audience.ANYBODY),
    ("GET", "/static/{file}"): RouteSpec(Audience.ANYBODY),
    ("GET", "/api/market"): RouteSpec(Audience.ANYBODY),
    ("GET", "/api/accounts/{address}"): RouteSpec(Audience.ANYBODY),
    ("GET", "/api/accounts/{address}/pools"): RouteSpec(Audience.ANYBODY),
    ("GET", "/api/cases/{case_id}"): RouteSpec(Audience.ANYBODY),
    ("GET", "/api/jobs"): RouteSpec(Audience.ANYBODY),
    ("GET", "/api/join"): RouteSpec(Audience.ANYBODY),
    ("GET", "/api/jobs/{number}"): RouteSpec(Audience.ANYBODY),
    ("GET", "/api/search"): RouteSpec(Audience.ANYBODY),
    ("GET", "/api/runs"): RouteSpec(Audience.ANYBODY),
    ("GET", "/api/runs/{pool}"): RouteSpec(Audience.ANYBODY),
}
QUERY = {
    "after": "0",
    "wait": "0",
    "page": "1",
    "query": "0x1234",
    "origin": "https://a.example",
    "size": str(len(DATA)),
    "start": "0",
    "part_digest": digest_blob(DATA),
}
"""Valid query parameters, including all that a route requires."""
OPERATIONS = {
    (method.upper(), path): operation
    for path, by_method in get_openapi_schema()["paths"].items()
    for method, operation in by_method.items()
}
CHECKS = [
    schemathesis.checks.not_a_server_error,
    checks.status_code_conformance,
    checks.content_type_conformance,
    checks.response_headers_conformance,
    checks.response_schema_conformance,
]


@dataclass(frozen=True, kw_only=True)
class PreparedJob:
    """A job with data, a worker, one that has left, and one that was dropped. The relay has a job of its own."""

    server: Server
    job: PostedJob
    dropped: LeaseId
    parameters: dict[str, str]
    relay_parameters: dict[str, str]
    bodies: dict[str, bytes]

    def get_parameters(self, path: str) -> dict[str, str]:
        """Return a real value for each parameter of a path."""
        parameters = self.relay_parameters if "/relay/" in path else self.parameters
        return {name: value for name, value in parameters.items() if f"{{{name}}}" in path}

    def get_body(self, path: str, account: str) -> bytes:
        """Return a valid body for a request of this account."""
        role = "verifier" if account == self.job.parties.verifier.account else "worker"
        own_bodies = {
            "/listings/{role}": make_listing(account).to_bytes(),
            "/jobs/{job}/status": Status(role=role, account=account, state="working").to_bytes(),
        }
        return (self.bodies | own_bodies).get(path, b"")


@pytest.fixture(scope="module")
def prepared(parties: Parties, tmp_path_factory: pytest.TempPathFactory) -> Iterator[PreparedJob]:
    job = parties.post_job(replicas=3)
    parties.post_job(parties.outsider)
    worker, departed, dropped = parties.workers
    job.claim(worker, 0)
    job.leave(departed, job.claim(departed, 1))
    accused = job.claim(dropped, 2)
    job.close_round(dropped=[accused])

    running = RunningCoordinator(replace(parties.net.network, faucet=True), tmp_path_factory.mktemp("coordinator"))
    server = Server(parties, running)
    submitter = server.client(parties.submitter)
    submitter.put_job_file(job.id, job.spec.to_bytes())
    finding = sign_message(parties.verifier.key, job.accuse(make_finding(accused)))
    server.client(parties.verifier).post_message(job.id, finding.envelope)
    parameters = {
        "job": job.id,
        "digest": submitter.put_blob(job.id, DATA),
        "role": "worker",
        "file": "index.html",
        "filename": build_wheel().release.filename,
        "address": worker.account,
        "case_id": f"{job.read().number}-1",
        "number": str(job.read().number),
        "pool": str(open_pool(parties.net, parties.outsider, parties.verifier)),
    }
    pipelines = Pipelines(parties, server, workers=(worker, worker), stages=2)
    key = TensorKey(pipelines.run, 0, 0, "forward", 0)
    server.client(worker).put_tensor(pipelines.job.id, key, b"tensor")
    relay_parameters = {"job": pipelines.job.id} | {name: str(value) for name, value in key._asdict().items()}
    bodies = {
        TENSOR_PATH: b"tensor",
        "/jobs/{job}/blobs/{digest}": DATA,
        "/jobs/{job}/uploads/{digest}": DATA,
        "/jobs/{job}/feed": sign_message(parties.verifier.key, job.validation()).envelope.to_bytes(),
        "/jobs/{job}/file": job.spec.to_bytes(),
        "/rpc": b'{"method": "eth_chainId"}',
        "/faucet": FaucetRequest(account=new_key().address, hot_key=new_key().address).to_bytes(),
    }
    yield PreparedJob(
        server=server,
        job=job,
        dropped=accused,
        parameters=parameters,
        relay_parameters=relay_parameters,
        bodies=bodies,
    )
    server.close()


@pytest.fixture(scope="module")
def published_schema(prepared: PreparedJob) -> Iterator[schemathesis.BaseSchema]:
    schema = schemathesis.openapi.from_url(f"{prepared.server.url}/openapi.json")
    schema.config.generation.update(with_security_parameters=False)
    with pytest.MonkeyPatch.context() as patch:
        # schemathesis rewrites the tuples of a response in an old dialect, which its own validator then refuses.
        patch.setattr(responses, "to_json_schema", partial(responses.to_json_schema, convert_prefix_items=False))
        yield schema


def test_the_table_has_every_route(prepared: PreparedJob) -> None:
    routes = set()
    for route in iter_route_contexts(prepared.server.running.app.routes):
        if isinstance(route.original_route, Mount):
            routes.add(("GET", route.path + "/{file}"))
        else:
            routes |= {(method, route.path) for method in route.methods}
    assert routes - {("HEAD", "/openapi.json")} == ROUTES.keys()


def test_the_schema_describes_every_route_and_whether_it_needs_a_token() -> None:
    assert ROUTES.keys() - OPERATIONS.keys() == {("GET", "/openapi.json"), ("GET", "/static/{file}")}
    needs_token = {route for route, route_spec in ROUTES.items() if route_spec.audience is not Audience.ANYBODY}
    assert {route for route, operation in OPERATIONS.items() if "security" in operation} == needs_token


def test_no_body_is_read_before_its_sender_is_authorized_and_its_size_is_checked(
    parties: Parties, prepared: PreparedJob
) -> None:
    def send_headers(method: str, path: str, party: Party, size: int) -> int:
        """Return the first status. It is 100 if the route asks for the body."""
        authorization = prepared.server.headers(party)["Authorization"]
        headers = f"Host: x\r\nAuthorization: {authorization}\r\nExpect: 100-continue\r\nContent-Length: {size}"
        with socket.create_connection(("127.0.0.1", prepared.server.running.port), timeout=60) as sock:
            sock.sendall(f"{method} {path}?{urlencode(QUERY)} HTTP/1.1\r\n{headers}\r\n\r\n".encode())
            return int(sock.recv(4096)[9:12])

    worker, stranger = parties.workers[0], parties.outsider
    for (method, path), operation in OPERATIONS.items():
        if "requestBody" not in operation:
            continue
        parameters = prepared.get_parameters(path)
        real_path = path.format(**parameters)
        assert send_headers(method, real_path, worker, len(DATA)) == 100, path
        assert send_headers(method, real_path, worker, 10**15) == 413, path
        if "security" in operation:
            assert send_headers(method, real_path, stranger, len(DATA)) == 403, path
        if parameters:
            assert send_headers(method, path.format(**dict.fromkeys(parameters, "x")), stranger, len(DATA)) == 422, path


def describe_mint(parties: Parties) -> dict[str, Any]:
    """Return the JSON-RPC request for a transaction that calls the token's `faucet`."""
    network, sender = parties.net.network, Account.create()
    transaction = {
        "chainId": network.chain_id,
        "nonce": 0,
        "gas": 200_000,
        "maxFeePerGas": 10**10,
        "maxPriorityFeePerGas": 10**9,
        "to": network.contracts["Token"],
        "data": encode_calldata("Token", "faucet", sender.address, 1),
    }
    raw = sender.sign_transaction(transaction).raw_transaction
    return {"method": "eth_sendRawTransaction", "params": [raw.to_0x_hex()]}


def test_every_route_against_every_role(parties: Parties, prepared: PreparedJob) -> None:
    server, job = prepared.server, prepared.job
    worker, departed, dropped = parties.workers
    verifier, judge, owner, stranger = parties.verifier, parties.judge, parties.net.owner, new_key()
    staker = parties.net.party(parties.net.reader.deployment.min_stake)
    mint = describe_mint(parties)

    def token(key: SigningKey, account: str, age: float = 0, **domain: Any) -> str:
        return sign_access_token(key, replace(server.domain, **domain), account, now=time.time() - age)

    def wrong_answers(signed: str, audiences: set[Audience], refusal: int = 403) -> list[tuple[str, str, int]]:
        """Return the answers that differ from the table, for a token that belongs to these audiences."""
        account = signed[:42] or stranger.address
        expected = {
            route: route_spec.status if route_spec.audience in {Audience.ANYBODY, *audiences} else refusal
            for route, route_spec in ROUTES.items()
        }
        expected |= {("DELETE", path): 405 for _, path in ROUTES if path.startswith("/jobs/")}
        headers = {"Authorization": f"Bearer {signed}"} if signed else {}
        wrong = []
        for (method, path), expected_status in expected.items():
            answer = http.request(
                method,
                path.format(**prepared.get_parameters(path)),
                params=QUERY,
                headers=headers,
                content=prepared.get_body(path, account) if method in ("PUT", "POST") else None,
            )
            may_see_data = (method, path, expected_status) == ("GET", "/jobs/{job}/blobs/{digest}", 200)
            if answer.status_code != expected_status or (DATA in answer.content) != may_see_data:
                wrong.append((method, path, answer.status_code))
        for method in ("hardhat_setBalance", "anvil_setBalance", "evm_mine", "eth_sendTransaction", "eth_accounts"):
            assert "does not pass this method on" in http.post("/rpc", json={"method": method}, headers=headers).text
        assert "test tokens come only from" in http.post("/rpc", json=mint, headers=headers).text
        return wrong

    judges_token, owners_token = token(judge.key, judge.account), token(owner.key, owner.account)
    roles = {  # The token, its audiences, and the status of a refusal if that is not 403.
        "stranger without a key": ("", set(), 401),
        "stranger with a key": (token(stranger, stranger.address), set()),
        "stranger with stake": (token(staker.key, staker.account), STAKER),
        "stranger that names a verifier": (token(stranger, verifier.account), set()),
        "stranger that names a worker": (token(stranger, worker.account), set()),
        "stranger that names the owner": (token(stranger, owner.account), set()),
        "party of another job": (token(parties.outsider.key, parties.outsider.account), set()),
        "worker that has left": (token(departed.key, departed.account), STAKER | READER),
        "worker that was dropped": (token(dropped.key, dropped.account), STAKER | READER),
        "other verifier, without a report": (judges_token, VERIFIER),
        "owner, without a report": (owners_token, {Audience.JUDGES}),
        "expired token": (token(verifier.key, verifier.account, TOKEN_SECONDS + 60), set(), 401),
        "token for another chain": (token(verifier.key, verifier.account, chain_id=5), set()),
        "token for other contracts": (token(verifier.key, verifier.account, court=stranger.address), set()),
        "worker": (
            token(worker.key, worker.account),
            PARTY | STAKER | {Audience.TENSOR_SENDERS, Audience.TENSOR_READERS},
        ),
        "verifier": (token(verifier.key, verifier.account), JOBS_VERIFIER),
        "verifier's account": (token(verifier.cold_key, verifier.account), JOBS_VERIFIER),
        "submitter": (token(parties.submitter.key, parties.submitter.account), PARTY),
    }
    after_a_report = {  # It names the data as its evidence. `test_delivery.py` has the other kinds of blobs.
        "other verifier": (judges_token, VERIFIER | READER | {Audience.BLOB_READERS, Audience.SIZE_READERS}),
        "owner": (owners_token, READER | {Audience.JUDGES, Audience.BLOB_READERS}),
        "stranger with stake": roles["stranger with stake"],
    }

    def check(roles: dict[str, Any]) -> None:
        actual = dict(zip(roles, threads.map(lambda role: wrong_answers(*role), roles.values()), strict=True))
        assert actual == {role: [] for role in roles}

    with httpx.Client(base_url=server.url, trust_env=False, timeout=60) as http, ThreadPoolExecutor(18) as threads:
        check(roles)
        assert server.client(judge).get_reported_jobs() == ()
        news = server.client(judge).get_verifier_news()
        server.post(verifier, job.report(prepared.dropped, evidence=digest_blob(DATA)))
        check(after_a_report)
    assert server.client(judge).get_reported_jobs() == (job.id,)
    assert server.client(judge).get_verifier_news(after=news.version, wait=30).cases != news.cases
    assert get_status(server.client(judge).read_feed, parties.post_job().id) == 403
    assert server.client(worker).get_blob(job.id, digest_blob(DATA), max_bytes=len(DATA)) == DATA


def make_real(case: schemathesis.Case, prepared: PreparedJob, account: str, data: st.DataObject) -> None:
    """Point a generated request at things that exist, so that the rest of it gets past the first checks."""
    case.path_parameters = prepared.get_parameters(case.path)
    if case.method == "PUT" and "digest" in case.path_parameters:
        case.body = data.draw(st.binary(min_size=1))
        case.path_parameters["digest"] = digest_blob(case.body)
    if isinstance(case.body, dict) and "role" in case.body:
        case.body |= {"role": "worker", "account": account}
    if isinstance(case.body, dict) and case.path == "/rpc":
        text = st.sampled_from(["latest", "0x1", "0x" + prepared.job.id, prepared.server.domain.court])
        text |= st.from_regex("0x(02)?([0-9a-f]{2}){0,40}", fullmatch=True)
        call = st.dictionaries(st.sampled_from(["to", "data", "value", "fromBlock", "toBlock"]), text)
        params = data.draw(st.lists(text | call, max_size=2) | st.just(case.body.get("params", [])))
        case.body |= {"method": data.draw(st.sampled_from(METHODS)), "params": params}


@pytest.mark.parametrize("examples", [8, pytest.param(200, marks=pytest.mark.soak)])
@pytest.mark.parametrize(("method", "path"), OPERATIONS)
def test_every_answer_conforms_to_the_published_schema(
    prepared: PreparedJob, published_schema: schemathesis.BaseSchema, *, method: str, path: str, examples: int
) -> None:
    operation, route_spec = published_schema[path][method], ROUTES[method, path]
    parties = prepared.job.parties
    party = parties.judge if route_spec.audience is Audience.JUDGES else parties.workers[0]
    token = prepared.server.headers(party)
    statuses: Counter[int] = Counter()

    def send(case: schemathesis.Case, headers: dict[str, str]) -> int:
        with contextlib.suppress(KeyError, TypeError, ValueError, OverflowError):
            if 0 < float(case.query["wait"]) <= MAX_WAIT_SECONDS:
                case.query["wait"] = 0.01
        status = case.call_and_validate(session=session, headers=headers, checks=CHECKS).status_code
        statuses[status] += 1
        return status

    @settings(max_examples=examples, phases=[Phase.generate], suppress_health_check=list(HealthCheck), database=None)
    @given(data=st.data())
    def send_generated(cases: st.SearchStrategy[schemathesis.Case], data: st.DataObject) -> None:
        case = data.draw(cases)
        if "job" in case.path_parameters and statuses[404] > examples // 10:  # The lookup of unknown jobs is throttled.
            case.path_parameters["job"] = prepared.job.id
        send(case, token)
        make_real(case, prepared, party.account, data)
        send(case, token)

    valid = operation.Case(path_parameters=prepared.get_parameters(path), query=QUERY)
    request_body = OPERATIONS[method, path].get("requestBody")
    if request_body:
        (valid.media_type,) = request_body["content"]
        body = prepared.get_body(path, party.account)
        valid.body = json.loads(body) if valid.media_type == "application/json" else body
    with requests.Session() as session:
        session.trust_env = False
        assert send(valid, token) == route_spec.status
        send(valid, {})
        send(valid, prepared.server.headers(parties.outsider))
        if request_body or "parameters" in OPERATIONS[method, path]:
            send_generated(
                st.one_of(operation.as_strategy(generation_mode=mode) for mode in schemathesis.GenerationMode)
            )
    print(method, path, dict(sorted(statuses.items())))  # noqa: T201
