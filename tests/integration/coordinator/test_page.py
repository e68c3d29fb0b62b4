"""The JSON of the public page."""

import json
import secrets
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest.mock import patch
from zipfile import ZipFile

import httpx
import jsonschema_rs
import pytest
from click.testing import CliRunner
from starlette.routing import compile_path

from sentinel_market.cli.main import cli
from sentinel_market.coordinator.api import cache
from sentinel_market.coordinator.page import reader
from sentinel_market.coordinator.page.reader import ViewReader
from sentinel_market.coordinator.page.views import transactions
from sentinel_market.coordinator.wheel import build_wheel
from sentinel_market.network.pay import read_hourly_pay
from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.costs.rates import planned_hourly_pay
from sentinel_market.protocol.market import LeaseId
from sentinel_market.protocol.messages import EmaHistory, Reason, WorkerCheck, open_envelope
from sentinel_market.protocol.status import Awaited, Status
from sentinel_market.utils.amounts import format_amount, show_amount
from sentinel_market.utils.blobs import digest_blob
from sentinel_market.utils.settings import load_settings
from sentinel_market.utils.text import short_address
from sentinel_market.verification.proofs import make_proof
from sentinel_market.verification.unaudited import UnauditedSteps
from testbed.coordinator import RunningCoordinator, index_all_blocks
from testbed.jobs_on_chain import close_round, slash
from testbed.localnet import Party
from testbed.small_job import COMPUTE_CLASS, DATA, DIGEST, PRICE, make_listing
from tests.integration.coordinator.support import AUDIT_KEY, Parties, PostedJob, Server, make_finding, wait_until

pytestmark = pytest.mark.chain

EVIDENCE = b"the private batch of the false step"


@dataclass(frozen=True, kw_only=True)
class SlashedJob:
    """A job of two stages after two paid steps. The worker of stage 1 is slashed."""

    server: Server
    job: PostedJob
    number: int
    honest: Party
    cheat: Party
    case_id: str
    blobs: tuple[str, ...]


def fetch(server: Server, path: str) -> httpx.Response:
    index_all_blocks(server.running.app.state.coordinator.indexer)
    return httpx.get(f"{server.url}/api/{path}", trust_env=False, timeout=60, verify=False)


def get_json(server: Server, path: str) -> Any:
    """Return a view, which must conform to the published schema."""
    response = fetch(server, path).raise_for_status()
    schema = server.running.app.openapi()
    (route,) = (route for route in schema["paths"] if compile_path(route)[0].match(response.url.path))
    view_schema = schema["paths"][route]["get"]["responses"]["200"]["content"]["application/json"]["schema"]
    jsonschema_rs.validate(view_schema | {"components": schema["components"]}, response.json())
    return response.json()


@pytest.fixture(scope="module")
def slashed(parties: Parties, tmp_path_factory: pytest.TempPathFactory) -> Iterator[SlashedJob]:
    server = Server(parties, RunningCoordinator(parties.net.network, tmp_path_factory.mktemp("page")))
    try:
        with patch.dict(transactions.EXPLORERS, {parties.net.network.chain_id: "https://explorer.example"}):
            yield play_job(parties, server)
    finally:
        server.close()


def play_job(parties: Parties, server: Server) -> SlashedJob:
    job, verifier = parties.post_job(stages=2), parties.verifier
    server.client(parties.submitter).put_job_file(job.id, job.spec.to_bytes())
    data = server.client(parties.submitter).put_blob(job.id, DATA)
    honest, cheat = (parties.net.party(factor * parties.net.reader.deployment.min_stake) for factor in (3, 1))
    roster = [job.claim(honest, 0), job.claim(cheat, 1)]
    update = server.client(cheat).put_blob(job.id, b"update")
    # The record names the second update of the last stage, which alone has a proof.
    server.post(cheat, job.update(roster[1], update, loss=9_000_000))
    paid_update = job.update(roster[1], update, loss=2_750_000).model_copy(update={"audit_key": AUDIT_KEY.address})
    signed = open_envelope(server.post(cheat, paid_update))
    server.post(verifier, make_proof(verifier.account, signed, AUDIT_KEY))
    fields = {"roster": roster, "updates": [DIGEST, signed.digest]}
    job.close_round(roster=roster)
    server.post(verifier, job.validation(steps=2, loss=2_500_000))
    # Only the first message is for the record that reaches the chain.
    manifest, _ = server.put_checkpoint(verifier, job)
    for cursor in (2, 1):
        record = job.build_record(cursor=cursor, checkpoint=manifest, **fields)
        paid = EmaHistory(stage=1, tensor="gradient", metric="norm", points=((cursor - 1, 1_000_000, None, None),))
        check = WorkerCheck(worker=roster[1], strikes=cursor, curves=(paid,))
        server.post(verifier, job.round_message(record, checks=(check,)))
    job.close_round(cursor=2, checkpoint=manifest, **fields)

    evidence = server.client(verifier).put_blob(job.id, EVIDENCE)
    points = ((2, 1_000_000, None, None), (3, 9_100_000, 500_000, 1_200_000))
    ema = EmaHistory(stage=1, tensor="gradient", metric="norm", points=points)
    finding = make_finding(roster[1], details="The distance is 9.1, and the threshold 1.2.", ema=ema)
    report = job.report(roster[1], evidence=evidence, finding=finding)
    server.post(verifier, report)
    server.post(verifier, job.accuse(make_finding(roster[0]), finding))
    server.post(parties.judge, job.ruling(report.report, "upheld"))
    case_id = slash(report.report, verifier, [parties.judge])
    server.client(honest).put_listing(make_listing(honest.account).model_copy(update={"name": "attic-rig"}))
    server.client(verifier).put_listing(make_listing(verifier.account).model_copy(update={"role": "verifier"}))
    server.client(verifier).delete_listing("verifier")
    return SlashedJob(
        server=server,
        job=job,
        number=job.read().number,
        honest=honest,
        cheat=cheat,
        case_id=case_id,
        blobs=(data, update, evidence, manifest),
    )


def test_the_market_shows_the_machines_the_open_jobs_and_the_leaders(parties: Parties, slashed: SlashedJob) -> None:
    wait_until(
        lambda: slashed.number in [job["summary"]["number"] for job in get_json(slashed.server, "market")["open_jobs"]]
    )
    view, network = get_json(slashed.server, "market"), parties.net.network
    assert view["contracts"] == network.contracts
    assert view["owner"] == parties.net.owner.account
    assert set(view["verifiers"]) == {party.account for party in (parties.verifier, parties.judge)}
    assert [(row["account"], row["flops"]) for row in view["listings"]] == [(slashed.honest.account, 10**9)]
    job = next(job for job in view["open_jobs"] if job["summary"]["number"] == slashed.number)
    assert job["summary"]["model"] == "tiny"
    assert job["vacant_slots"] == 1
    assert job["step_price"] == show_amount(PRICE)
    assert job["hourly_pay"].endswith(" TEST measured")
    assert view["listings"][0]["classes"] == [job["compute_class"]] == [str(COMPUTE_CLASS)]
    assert view["classes"] == [{"name": str(COMPUTE_CLASS), "workers": 1, "verifiers": 0}]
    assert {"account": slashed.honest.account, "steps": 2, "earned": show_amount(2 * PRICE)} in view["leaderboard"]
    assert slashed.cheat.account not in [leader["account"] for leader in view["leaderboard"]]
    assert view["names"] == {slashed.honest.account: "attic-rig"}


def test_the_commands_name_the_origin_of_the_visitor(parties: Parties, slashed: SlashedJob) -> None:
    view = get_json(slashed.server, "join?origin=https://a.example:8700")
    assert view["earn"] == f"sentinel join {parties.net.network.join_line('https://a.example:8700')}"
    assert view["install"] == build_wheel().release.install_line("https://a.example:8700")
    for origin in ("https://a.example/$(id)", "https://[:::]", "https://a.example%0A"):
        assert fetch(slashed.server, f"join?origin={origin}").status_code == 422, origin


def test_the_pages_list_every_job_once(parties: Parties, server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "JOBS_PER_PAGE", 2)
    newest = [parties.post_job(accept=False) for _ in range(3)][-1].read().number
    num_pages = get_json(server, "jobs")["num_pages"]
    pages = [get_json(server, f"jobs?page={page + 1}")["jobs"] for page in range(num_pages)]
    assert [job["number"] for jobs in pages for job in jobs] == list(range(newest, 0, -1))
    assert fetch(server, f"jobs?page={num_pages + 1}").status_code == 404


def test_the_job_shows_its_losses_its_workers_and_what_it_waits_for(slashed: SlashedJob) -> None:
    view = get_json(slashed.server, f"jobs/{slashed.number}")
    assert view["summary"]["state"] == "waiting"
    assert view["waits_for"]
    assert dict(view["settings"])["Compute class"] == str(COMPUTE_CLASS)
    assert view["training_curve"] == [[2, 2.75]]
    assert view["validation_curve"] == [[2, 2.5]]
    assert view["validation_coverage"] == "at most 64 sequences"
    slots = [(slot["state"], slot["worker"]) for slot in view["grid"][0]]
    assert slots == [("waiting", slashed.honest.account), ("vacant", None)]
    assert list(view["slot_times"]) == ["1"]
    assert [(finding["id"], finding["worker"], finding["status"]) for finding in view["findings"]] == [
        (slashed.case_id, slashed.cheat.account, "slashed"),
        (f"{slashed.number}-2", slashed.honest.account, "not reported"),
    ]
    assert view["summary"]["recorded_steps"] == 2
    assert view["summary"] in get_json(slashed.server, "jobs")["jobs"]


def test_a_job_whose_file_is_of_release_0_29_is_shown(parties: Parties, server: Server) -> None:
    with ZipFile(Path(__file__).parents[2] / "vectors" / "release-0.29.0.zip") as archive:
        file = archive.read("job.json")
    job = parties.post_job(terms={"job_file": digest_blob(file)})
    server.client(parties.submitter).put_job_file(job.id, file)
    job.close_round(cursor=2, roster=[job.claim(parties.workers[0], 0)], last=True)

    view = get_json(server, f"jobs/{job.read().number}")

    assert view["summary"]["name"] == json.loads(file)["name"]
    assert view["summary"] in get_json(server, "jobs")["jobs"]


def test_the_job_shows_the_audits_of_recorded_rounds_and_its_events(slashed: SlashedJob) -> None:
    wait_until(lambda: get_json(slashed.server, f"jobs/{slashed.number}")["replayed_steps"] == 2)
    view, spec = get_json(slashed.server, f"jobs/{slashed.number}"), slashed.job.spec
    assert [entry["outcomes"] for entry in view["rounds"]] == [{"0": "merged", "1": "audited"}]

    events = view["events"][::-1]
    kinds = ["posted", "accepted", "claimed", "claimed", "round", "pay_passed", "pay_passed", "slashed"]
    assert [event["kind"] for event in events] == kinds
    assert slashed.cheat.account in events[-1]["text"]
    assert events[-1]["text"] in get_json(slashed.server, f"cases/{slashed.case_id}")["ruling"]
    assert events[-1]["case_id"] == slashed.case_id
    recorded, started = slashed.server.running.app.state.coordinator.history.list_rounds(slashed.job.id, limit=2)
    seconds = max(1, recorded.time - started.time)
    assert view["tokens_per_second"] == 2 * spec.training.batch_size * spec.model.seq_len / seconds


def test_the_job_opens_on_the_cheat_and_says_when_it_lied_and_what_that_cost(
    parties: Parties, slashed: SlashedJob
) -> None:
    view = get_json(slashed.server, f"jobs/{slashed.number}")
    cheat, unconfirmed = view["suspects"]
    lost = show_amount(parties.net.reader.deployment.min_stake // 2)
    assert (cheat["id"], cheat["state"], cheat["case_id"]) == ("1-1", "slashed", slashed.case_id)
    assert f"{slashed.cheat.account} lied in step 4" in cheat["story"]
    assert f"lost {lost} of its stake" in cheat["story"]
    assert unconfirmed["state"] == "rejected"
    assert "lied" not in unconfirmed["story"]
    assert view["strikes"] == {"1-1": 2}
    assert view["marks"]["slashes"] == [4]

    (curve,) = view["inspected"]["curves"]
    assert view["inspected"]["account"] == slashed.cheat.account
    assert curve["points"] == [[2, 1.0, None, None], [3, 1.0, None, None], [4, 9.1, 0.5, 1.2]]
    assert curve["flagged"] == [[4, 9.1, 0.5, 1.2]]


def test_the_page_warns_like_the_commands_of_the_unaudited_steps_of_a_worker_that_has_failed(
    slashed: SlashedJob,
) -> None:
    path = f"jobs/{slashed.number}"
    wait_until(lambda: get_json(slashed.server, path)["tally"] is not None)
    # Both workers have a finding, but only the cheat's update has a proof.
    steps = UnauditedSteps(worker=LeaseId(0, 1), account=slashed.honest.account, steps=((0, 0),), record=2)
    assert get_json(slashed.server, path)["doubts"] == [steps.describe(slashed.number, slashed.job.spec)]


def test_a_visitor_gets_the_metrics_of_only_the_worker_that_it_names(slashed: SlashedJob) -> None:
    path = f"jobs/{slashed.number}?worker="
    inspected = get_json(slashed.server, path + "0-1")["inspected"]
    assert (inspected["account"], inspected["curves"]) == (slashed.honest.account, [])
    assert get_json(slashed.server, path + "999-999999999")["inspected"] is None
    assert fetch(slashed.server, path + "-1").status_code == 422


def test_the_cheats_account_shows_its_slash_and_its_transactions(parties: Parties, slashed: SlashedJob) -> None:
    view = get_json(slashed.server, f"accounts/{slashed.cheat.account}")
    (row,) = slashed.server.running.app.state.coordinator.history.list_cases(slashed.job.id)
    transaction = row.case.slash.transaction

    assert view["slashed"] == show_amount(parties.net.reader.deployment.min_stake // 2)
    kinds = [(number, event["kind"]) for number, event in view["events"]]
    assert kinds == [(slashed.number, kind) for kind in ("slashed", "pay_passed", "claimed")]
    link = {"hash": transaction, "url": f"https://explorer.example/tx/{transaction}"}
    assert view["events"][0][1]["transaction"] == link
    assert get_json(slashed.server, f"cases/{slashed.case_id}")["transaction"] == link


def test_the_account_shows_earnings_stake_jobs_and_reports(parties: Parties, slashed: SlashedJob) -> None:
    stake = parties.net.reader.deployment.min_stake
    view = get_json(slashed.server, f"accounts/{slashed.honest.account.lower()}")
    amounts = [view[name] for name in ("earned", "stake", "reserved_stake")]
    assert amounts == [show_amount(amount) for amount in (2 * PRICE, 3 * stake, stake)]
    assert [(row["job"], row["amount"]) for row in view["reservations"]] == [(slashed.number, show_amount(stake))]
    assert [(job["number"], job["roles"]) for job in view["jobs"]] == [(slashed.number, ["worker"])]
    assert not view["is_banned"]
    assert view["reports"] == []
    assert sum(amount for _, amount in view["daily_earnings"]) == float(format_amount(2 * PRICE))
    assert [(row["listing"]["flops"], row["offline_since"]) for row in view["machines"]] == [(10**9, None)]
    (machine,) = get_json(slashed.server, f"accounts/{parties.verifier.account}")["machines"]
    assert machine["offline_since"] is not None

    view = get_json(slashed.server, f"accounts/{slashed.cheat.account}")
    assert view["is_banned"]
    assert [(report["id"], report["status"]) for report in view["reports"]] == [(slashed.case_id, "slashed")]


def test_the_case_shows_the_ema_check_the_ruling_and_the_money_that_the_chain_moved(
    parties: Parties, slashed: SlashedJob
) -> None:
    view = get_json(slashed.server, f"cases/{slashed.case_id}")
    assert f"false result for step 4 of job {slashed.number}" in view["headline"]
    assert view["ema"]["points"] == [[3, 1.0, None, None], [4, 9.1, 0.5, 1.2]]
    assert "9.1" in view["audit"][0]
    assert "80 %" in view["audit"][1]
    report, ruling, loss, transaction = view["ruling"]
    assert "transaction 0x" in transaction
    assert slashed.cheat.account in report
    assert ruling == f"Verifier {parties.judge.account} replayed the step, and countersigned."
    assert get_json(slashed.server, f"cases/{slashed.number}-1") == view
    assert get_json(slashed.server, f"cases/{slashed.number}-2")["rewards"] == []

    cheat = parties.net.reader.vault.get_account(slashed.cheat.account)
    stake = parties.net.reader.deployment.min_stake
    assert show_amount(stake - cheat.stake) in loss
    jobs = get_json(slashed.server, f"accounts/{view['reporter']}")["jobs"]
    assert view["rewards"] == [
        f"Verifier {view['reporter']} got {show_amount(stake // 20)} for its report.",
        f"Verifier {parties.judge.account} got {show_amount(stake // 20)} for its countersignature.",
    ]
    assert [job["earned"] for job in jobs if job["number"] == slashed.number] == [show_amount(2 * PRICE + stake // 20)]


def test_a_refused_report_is_shown_with_its_reporter_and_moves_no_money(parties: Parties, server: Server) -> None:
    job, liar, worker = parties.post_job(), parties.verifier, parties.workers[0]
    report = job.report(job.claim(worker, 0), evidence=server.client(liar).put_blob(job.id, EVIDENCE))
    server.post(liar, report)
    server.post(parties.judge, job.ruling(report.report, "refused"))
    case_id = server.domain.report_digest(report.report)

    view = get_json(server, f"cases/{case_id}")
    assert view["status"] == "refused"
    assert view["reporter"] == liar.account
    assert view["worker"] == worker.account
    assert f"{parties.judge.account} refused the report" in view["ruling"][-1]
    assert view["rewards"] == []
    places = {f"accounts/{party.account}": "reports" for party in (liar, parties.judge)}
    for path, name in (places | {f"jobs/{job.read().number}": "findings"}).items():
        assert (case_id, "refused") in [(row["id"], row["status"]) for row in get_json(server, path)[name]]


def test_a_blind_judge_is_shown_in_its_case(parties: Parties, server: Server) -> None:
    job, reporter = parties.post_job(), parties.verifier
    report = job.report(job.claim(parties.workers[0], 0), evidence=server.client(reporter).put_blob(job.id, EVIDENCE))
    server.post(reporter, report)
    server.post(parties.judge, job.ruling(report.report, "upheld").model_copy(update={"proof": None}))

    view = get_json(server, f"cases/{server.domain.report_digest(report.report)}")
    assert view["status"] == "open"
    assert f"{parties.judge.account} signed blind" in view["ruling"][-1]


def test_the_job_names_who_is_awaited(parties: Parties, server: Server) -> None:
    job, (worker, skipping, _) = parties.post_job(accept=False), parties.workers
    server.client(parties.submitter).put_job_file(job.id, job.spec.to_bytes())
    path, verifier = f"jobs/{job.read().number}", parties.verifier

    def put_status(party: Party, **fields: Any) -> None:
        role = "verifier" if party is verifier else "worker"
        server.client(party).put_status(job.id, Status(role=role, account=party.account, **fields))

    def wait_for(state: str, text: str) -> str:
        def matches() -> bool:
            views.append(get_json(server, path))
            return views[-1]["summary"]["state"] == state and text in views[-1]["waits_for"]

        views: list[Any] = []
        wait_until(matches)
        return views[-1]["waits_for"]

    wait_for("unaccepted", short_address(verifier.account))
    job.accept()
    put_status(verifier, state="accepted")
    put_status(skipping, state="skipping", reason="it pays 0.07 an hour")
    wait_for("waiting", "it pays 0.07 an hour")

    lease = job.claim(worker, 0)
    put_status(verifier, state="working")
    wait_for("waiting", "to qualify")
    job.close_round(roster=[lease])
    put_status(verifier, state="working", awaited=(Awaited(worker=lease, seconds=45, seconds_left=15),))
    wait_for("waiting", short_address(worker.account))
    put_status(verifier, state="working")
    assert wait_for("training", "") == ""


def test_no_view_shows_the_data_of_a_job_or_the_digest_of_a_blob(parties: Parties, slashed: SlashedJob) -> None:
    paths = ["market", "jobs", f"jobs/{slashed.number}", f"cases/{slashed.case_id}", f"cases/{slashed.number}-2"]
    paths += [f"accounts/{party.account}" for party in (parties.submitter, slashed.cheat, parties.verifier)]
    for path in paths:
        text = fetch(slashed.server, path).raise_for_status().text
        assert [secret for secret in (DATA.decode(), EVIDENCE.decode(), *slashed.blobs) if secret in text] == [], path


def test_what_does_not_exist_is_refused_with_a_sentence(slashed: SlashedJob) -> None:
    for path in ("jobs/99999", f"cases/{'0' * 64}", f"cases/{slashed.number}-3", "cases/99999-1"):
        response = fetch(slashed.server, path)
        assert response.status_code == 404, path
        assert " no " in response.text, path


def test_a_refund_is_not_earned(parties: Parties, server: Server) -> None:
    submitter = parties.net.party()
    job = parties.post_job(submitter)
    submitter.chain.market.close_job(job.id)
    view = get_json(server, f"accounts/{submitter.account}")
    assert view["earned"] == show_amount(0)
    assert view["balance"] == show_amount(job.read().budget)


@pytest.mark.parametrize(
    ("kind", "invent_path"),
    [
        ("account", lambda: f"accounts/0x{secrets.token_hex(20)}"),
        ("job", lambda: f"jobs/{10**6 + secrets.randbelow(10**9)}"),
        ("case", lambda: f"cases/{secrets.token_hex(32)}"),
        ("finding", lambda: f"cases/{10**6 + secrets.randbelow(10**9)}-1"),
    ],
)
def test_invented_names_use_up_a_budget_and_then_read_nothing(
    server: Server, monkeypatch: pytest.MonkeyPatch, kind: str, invent_path: Callable[[], str]
) -> None:
    monkeypatch.setattr(cache, "BURST_SECONDS", 0.05)
    monkeypatch.setattr(cache, "TIME_SHARE", 1e-9)
    reads = []
    read = getattr(ViewReader, f"read_{kind}")

    def count_read(*arguments: object) -> object:
        reads.append(arguments)
        return read(*arguments)

    monkeypatch.setattr(ViewReader, f"read_{kind}", count_read)
    first_path = invent_path()
    first_status = fetch(server, first_path).status_code
    wait_until(lambda: fetch(server, invent_path()).status_code == 429)
    reads.clear()
    assert {fetch(server, invent_path()).status_code for _ in range(20)} == {429}
    assert fetch(server, first_path).status_code == first_status
    assert reads == []
    assert fetch(server, "market").status_code == 200


def test_each_drop_is_listed_with_its_job_its_time_its_reason_and_its_cost(
    parties: Parties, server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    job, worker = parties.post_job(), parties.net.party(2 * parties.net.reader.deployment.min_stake)
    server.client(parties.submitter).put_job_file(job.id, job.spec.to_bytes())
    manifest, _ = server.put_checkpoint(parties.verifier, job)
    for reason in ("it has lost contact", "it was too slow"):
        fields = {"checkpoint": manifest, "dropped": [job.claim(worker, 0)]}
        drops = (Reason(cause=Cause.FAULT, details=reason),)
        server.post(parties.verifier, job.round_message(job.build_record(**fields), drops=drops))
        job.close_round(**fields)
    state = job.read()

    newest, oldest = get_json(server, f"accounts/{worker.account}")["drops"]
    assert newest["reason"] == "it was too slow"
    assert oldest["reason"] == "it has lost contact"
    assert newest["job"] == state.number
    assert newest["burnt"] == show_amount(state.terms.deposit)
    assert newest["time"] == parties.net.reader.reader.block_time(state.newest_record_block)

    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path))
    replace(parties.net.network, coordinator=server.url).save(load_settings().network_file)
    output = " ".join(CliRunner().invoke(cli, ["status", worker.account]).output.split())
    assert output.count(f"job {state.number}") == 2
    assert "too slow" in output
    assert newest["burnt"] in output


def test_the_page_has_one_count_of_audits_and_one_pace(parties: Parties, server: Server) -> None:
    job = parties.post_job()
    server.client(parties.submitter).put_job_file(job.id, job.spec.to_bytes())
    parties.net.advance_time(1000)
    roster = [job.claim(parties.workers[1], 0)]
    job.close_round(cursor=0, roster=roster)
    parties.net.advance_time(60)
    job.close_round(cursor=4, roster=roster)
    parties.net.advance_time(20)
    verifier = parties.verifier
    server.client(verifier).put_status(job.id, Status(role="verifier", account=verifier.account, state="working"))

    view = get_json(server, f"jobs/{job.read().number}")
    tokens_left = (job.spec.training.steps - 4) * job.spec.training.batch_size * job.spec.model.seq_len
    seconds_since_record = view["deadline"] - view["seconds_to_deadline"] - view["events"][1]["time"]
    assert view["seconds_left"] == round(tokens_left / view["tokens_per_second"]) - seconds_since_record
    assert view["deadline_warning"] == ""
    pace = server.client(parties.submitter).get_pace(job.read().number)
    assert pace.seconds_left == view["seconds_left"]
    assert pace.tokens_per_second == view["tokens_per_second"]
    assert [value for _, value in view["settings"] if "%" in value] == []


def test_the_page_warns_when_the_time_left_passes_the_deadline(parties: Parties, server: Server) -> None:
    job, verifier = parties.post_job(terms={"deadline": parties.net.reader.head_time() + 1000}), parties.verifier
    server.client(parties.submitter).put_job_file(job.id, job.spec.to_bytes())
    roster = [job.claim(parties.net.party(parties.net.reader.deployment.min_stake), 0)]
    job.close_round(cursor=0, roster=roster)
    parties.net.advance_time(600)
    job.close_round(cursor=1, roster=roster)
    server.client(verifier).put_status(job.id, Status(role="verifier", account=verifier.account, state="working"))

    view = get_json(server, f"jobs/{job.read().number}")
    assert view["seconds_left"] > view["seconds_to_deadline"]
    assert "deadline" in view["deadline_warning"]


def test_the_log_the_status_and_the_page_give_one_hourly_pay(
    parties: Parties, server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    job, worker = parties.post_job(stages=2), parties.net.party(parties.net.reader.deployment.min_stake)
    server.client(parties.submitter).put_job_file(job.id, job.spec.to_bytes())
    lease, number = job.claim(worker, 0), job.read().number

    def is_listed_with(hourly_pay: str) -> bool:
        rows = get_json(server, "market")["open_jobs"]
        return (number, hourly_pay) in [(row["summary"]["number"], row["hourly_pay"]) for row in rows]

    wait_until(lambda: is_listed_with(f"{show_amount(planned_hourly_pay(job.spec, PRICE))} planned"))
    parties.net.advance_time(100)
    close_round(job.id, parties.verifier, lease, 3)
    parties.net.advance_time(500)

    chain, state = parties.net.reader, job.read()
    seconds = chain.reader.block_time(state.newest_record_block) - state.holders[lease].claimed_at
    hourly_pay = 3 * PRICE * 3600 // seconds
    assert read_hourly_pay(chain, state, lease) == hourly_pay  # The worker logs this.
    wait_until(lambda: is_listed_with(f"{show_amount(hourly_pay)} measured"))
    assert get_json(server, f"jobs/{number}?worker=0-1")["inspected"]["hourly_pay"] == show_amount(hourly_pay)
    monkeypatch.setenv("SENTINEL_HOME", str(tmp_path))
    replace(parties.net.network, coordinator=server.url).save(load_settings().network_file)
    output = " ".join(CliRunner().invoke(cli, ["status", worker.account]).output.split())
    assert f"at {show_amount(hourly_pay)} an hour" in output


def test_unfit_records_break_neither_the_index_nor_the_page(parties: Parties, server: Server) -> None:
    job, worker = parties.post_job(stages=2), parties.workers[0]
    server.client(parties.submitter).put_job_file(job.id, job.spec.to_bytes())
    lease, stranger = job.claim(worker, 0), LeaseId(65_535, 9)
    for changes in (
        {"roster": (), "cursors": ()},
        {"roster": (lease, lease), "cursors": (2**32 - 1,) * 2},
        {"roster": (stranger,), "faulty": (stranger,), "dropped": (lease, lease)},
    ):
        job.send_record(replace(job.build_record(), **changes))
        for path in ("market", f"jobs/{job.read().number}", f"accounts/{worker.account}"):
            get_json(server, path)
