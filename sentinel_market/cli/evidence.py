"""``sentinel evidence``: look at a bundle, re-derive its verdict on a CPU without network, hand it on."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import click

from sentinel_market.cli.common import App, address, table, verb
from sentinel_market.errors import ConfigError, ProtocolError, UserError

if TYPE_CHECKING:  # torch is slow to import
    from sentinel_market.chain.eip712 import Domain
    from sentinel_market.domain.job_spec import JobSpec
    from sentinel_market.evidence import AnyBundle, Known, ReplayResult
    from sentinel_market.evidence.update import KnownUpdate, UpdateBundle

MAX_TAR_BYTES = 4 << 30
DIFFERS = 5
PROVES_NOTHING = 6


class Unreadable(UserError):  # noqa: N818
    """Files that are no bundle, or not the ones that their manifest names."""

    exit_code = PROVES_NOTHING


@click.group()
def evidence() -> None:
    """Evidence bundles: what a verdict rests on, for anybody to check."""


@contextmanager
def opened(source: Path) -> Iterator[tuple[Path, Path | None]]:
    """A bundle's directory, and where shared weights may lie: of a directory as it is, of a tar while in use. A
    stranger's files raise Unreadable, which names ``source`` and the way out."""
    from sentinel_market.evidence import unpack

    if source.is_dir():
        with _named(source):
            yield source, None
        return
    size = source.stat().st_size
    if size > MAX_TAR_BYTES:
        raise Unreadable(f"{source} has {size} bytes; a bundle's tar has at most {MAX_TAR_BYTES}")
    data = source.read_bytes()
    with TemporaryDirectory() as name, _named(source):
        directory = Path(name) / "bundle"
        unpack(data, directory, max_bytes=MAX_TAR_BYTES)
        yield directory, source.absolute().parent / "weights"


@contextmanager
def _named(source: Path) -> Iterator[None]:
    try:
        yield
    except ProtocolError as error:
        raise Unreadable(
            f"{source}: {str(error)[:500]}; ask whoever sent it for the whole bundle (`sentinel evidence pack` makes a "
            "tar of it)"
        ) from None


@verb(
    evidence,
    "replay",
    example="""
sentinel evidence replay runs/*/evidence/step12-slot3-0011aabbccdd
sentinel evidence replay bundle.tar --job job.toml --signer 0x... --chain-id 31337 --json
""",
)
@click.argument("source", metavar="DIR|TAR", type=click.Path(path_type=Path))
@click.option(
    "--signer", help="Hot key that the chain snapshotted with the accused slot or seat; else the bundle's is believed."
)
@click.option("--chain-id", type=int, help="Chain that the signatures must be for.")
@click.option("--contract", help="Address of the JobMarket that the signatures must be for.")
@click.option(
    "--job",
    "job_file",
    type=click.Path(path_type=Path),
    help="The job's spec, as the coordinator serves it: pins model, layout, policy and tolerance.",
)
@click.option(
    "--data",
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    help="With --job: the job's file of tokens, as the coordinator serves it. Pins the token rows.",
)
@click.option(
    "--weights",
    type=click.Path(path_type=Path),
    help="The stage's weights where the bundle lacks them: file or folder.",
)
def replay_(
    app: App,
    source: Path,
    signer: str | None,
    chain_id: int | None,
    contract: str | None,
    job_file: Path | None,
    data: Path | None,
    weights: Path | None,
) -> int:
    """Re-derive a verdict from its files and the public base model, on this CPU, with no chain.

    Exit code 0: the files give the verdict that they state. 5: they give another one. 6: they prove nothing, because
    a digest, a signature, the chain of inputs or something that was pinned does not hold.
    """
    from sentinel_market.evidence import bundle_digest, read_any, replay_any
    from sentinel_market.evidence.update import is_update, read_update_bundle, replay_update
    from sentinel_market.models.base import require_base

    if weights is not None and not weights.exists():
        raise ConfigError(f"--weights {weights} does not exist; give the file of the stage's weights or their folder")
    with opened(source) as (directory, beside):
        is_file = weights is not None and weights.is_file()
        folder, file = beside if weights is None or is_file else weights, weights if is_file else None
        if is_update(directory):
            update = read_update_bundle(directory, weights_directory=folder, weights_path=file)
            pinned, notes = _known_update(update, signer, chain_id, contract, job_file)
            result = replay_update(update, bundle_digest(directory), pinned)
            return _tell(app, result, notes, _update_json(update))
        bundle = read_any(directory, weights_directory=folder, weights_path=file)
        known, notes = _known(bundle, signer, chain_id, contract, job_file, data)
        require_base(known.model or bundle.model)
        result = replay_any(bundle, bundle_digest(directory), known)
    return _tell(app, result, notes, _bundle_json(bundle))


def _tell(app: App, result: ReplayResult, notes: list[str], about: dict[str, Any]) -> int:
    code = PROVES_NOTHING if not result.admissible else 0 if result.as_stated else DIFFERS
    app.emit(_replay_json(about, result, notes, code), "\n".join(_replay_lines(result, notes, code)))
    return code


def _replay_lines(result: ReplayResult, notes: list[str], code: int) -> list[str]:
    end = {
        0: f"re-derived: the files give the verdict that they state, {result.stated.kind.value}",
        DIFFERS: f"NOT as stated: it says {result.stated.kind.value}, its files say {result.verdict.kind.value}",
        PROVES_NOTHING: "this bundle proves nothing",
    }
    return [*result.lines(), *(f"note: {note}" for note in notes), end[code]]


def _bundle_json(bundle: AnyBundle) -> dict[str, Any]:
    message = bundle.commitment.message
    return {
        "job_id": message.job_id,
        "slot": message.slot,
        "nonce": message.nonce,
        "step": message.step,
        "signer": bundle.commitment.signer,
    }


def _update_json(bundle: UpdateBundle) -> dict[str, Any]:
    message = bundle.commitment.message
    accused = {"verifier": message.verifier, "stage": message.stage}
    return {"job_id": message.job_id, **accused, "step": message.step, "signer": bundle.commitment.signer}


def _replay_json(about: dict[str, Any], result: ReplayResult, notes: list[str], code: int) -> dict[str, Any]:
    return {
        "verdict": result.verdict.kind.value,
        "reason": result.verdict.reason,
        "stated": result.stated.kind.value,
        "as_stated": result.as_stated,
        "admissible": result.admissible,
        "exit_code": code,
        "evidence_hash": result.bundle_digest.hex(),
        **about,
        "checks": [{"name": c.name, "ok": c.ok, "decides": c.decides, "text": c.text} for c in result.checks],
        "comparisons": [
            {"criterion": c.criterion, "agrees": c.agrees, "error_e6": c.error_e6, "limit_e6": c.limit_e6}
            for c in result.comparisons
        ],
        "notes": notes,
    }


def _known(
    bundle: AnyBundle,
    signer: str | None,
    chain_id: int | None,
    contract: str | None,
    job_file: Path | None,
    data: Path | None,
) -> tuple[Known, list[str]]:
    """What the command line pins, and what it leaves to be believed."""
    from sentinel_market.evidence import Known

    notes: list[str] = []
    message = bundle.commitment.message
    domain = _pinned_domain(bundle.domain, chain_id, contract, notes)
    signers = {} if signer is None else {message.slot: address(signer)}
    if signer is None:
        notes.append(
            f"that slot {message.slot} belongs to {bundle.commitment.signer} is believed; pin it with --signer"
        )
    if job_file is None:
        notes.append("model, layout, policy and tolerance are the bundle's own; pin them with --job")
        return Known(domain=domain, signers=signers), notes
    spec = load_spec(job_file)
    return Known.of_job(spec, domain, signers, _data_hashes(bundle, spec, data, notes)), notes


def _known_update(
    bundle: UpdateBundle, signer: str | None, chain_id: int | None, contract: str | None, job_file: Path | None
) -> tuple[KnownUpdate, list[str]]:
    """The same for an update that a verifier made."""
    from sentinel_market.evidence.update import KnownUpdate

    notes: list[str] = []
    domain = _pinned_domain(bundle.domain, chain_id, contract, notes)
    if signer is None:
        signed = bundle.commitment
        notes.append(f"that {signed.message.verifier} signs with {signed.signer} is believed; pin it with --signer")
    pinned = None if signer is None else address(signer)
    if job_file is None:
        notes.append("model, stages, rule and optimizer are the bundle's own; pin them with --job")
        return KnownUpdate(domain=domain, signer=pinned), notes
    return KnownUpdate.of_job(load_spec(job_file), domain, pinned), notes


def _pinned_domain(own: Domain, chain_id: int | None, contract: str | None, notes: list[str]) -> Domain | None:
    """The domain that signatures must be of, as far as the command line says; None where it says nothing."""
    import dataclasses

    believed = [word for word, given in (("--chain-id", chain_id), ("--contract", contract)) if given is None]
    if believed:
        notes.append(f"chain or contract are the bundle's own word; pin them with {' and '.join(believed)}")
    if chain_id is None and contract is None:
        return None
    if chain_id is not None:
        own = dataclasses.replace(own, chain_id=chain_id)
    return own if contract is None else dataclasses.replace(own, verifying_contract=address(contract))


def load_spec(path: Path) -> JobSpec:
    """A job file (TOML) or a spec as the coordinator keeps it (canonical JSON)."""
    from sentinel_market.cli.job_file import load_job_file
    from sentinel_market.domain.job_spec import MAX_SPEC_BYTES, JobSpec

    try:
        with path.open("rb") as file:
            head = file.read(MAX_SPEC_BYTES + 1)
    except OSError as error:
        raise ConfigError(f"cannot read the job file {path}: {error.strerror}; give the file that was posted") from None
    spec = JobSpec.from_canonical(head) if head.startswith(b"{") else load_job_file(path)
    if not spec.is_complete:
        raise ConfigError(f"{path} lacks the digests that posting adds; give the spec that the coordinator serves")
    return spec


def _data_hashes(bundle: AnyBundle, spec: JobSpec, data: Path | None, notes: list[str]) -> frozenset[bytes] | None:
    """Hashes of the rows that the job's data gives for these microbatches; None where the data is not at hand."""
    from sentinel_market.data.batches import Batches
    from sentinel_market.data.job_data import read_corpus

    if data is None:
        notes.append(f"the token rows are believed; pin them with --data and the coordinator's blob {spec.data.digest}")
        return None
    rows = Batches(spec, read_corpus(spec, data.read_bytes()))
    return rows.hashes(bundle.commitment.message.step, *bundle.microbatches)


@verb(evidence, "show", example="sentinel evidence show runs/*/evidence/step12-slot3-0011aabbccdd")
@click.argument("source", metavar="DIR|TAR", type=click.Path(path_type=Path))
def show(app: App, source: Path) -> None:
    """What is in a bundle: who is accused, of what, by which numbers, and every file. Nothing is recomputed."""
    from sentinel_market.evidence import bundle_digest, describe_any, read_any, read_manifest
    from sentinel_market.evidence.bundle import printable
    from sentinel_market.evidence.update import describe_update, is_update, read_update_bundle

    bundle: AnyBundle | UpdateBundle
    with opened(source) as (directory, beside):
        if is_update(directory):
            bundle = update = read_update_bundle(directory, weights_directory=beside)
            described = describe_update(update)
        else:
            bundle = frame = read_any(directory, weights_directory=beside)
            described = describe_any(frame)
        manifest = read_manifest(directory)
        digest = bundle_digest(directory).hex()
        sizes = {name: (directory / name).stat().st_size for name in manifest["files"] if (directory / name).is_file()}
    files: list[dict[str, Any]] = [
        {"file": name, "bytes": sizes[name], "digest": manifest["files"][name]}
        for name in sorted(manifest["files"])
        if name in sizes
    ]
    weights = "not here" if bundle.weights is None else f"{bundle.weights.numel():,} numbers"
    lines = [
        f"evidence {digest}",
        *described,
        "",
        table(("FILE", "BYTES", "DIGEST"), [(f["file"], f["bytes"], str(f["digest"])[:16]) for f in files]),
        f"weights {manifest['weights'][:16]}: {weights}",
        f"made by {printable(', '.join(f'{k} {v}' for k, v in sorted(bundle.versions.items())))}",
        f"`sentinel evidence replay {source}` re-derives the verdict",
    ]
    app.emit(
        {
            "evidence_hash": digest,
            "lines": described,
            "files": files,
            "weights_here": bundle.weights is not None,
            "manifest": manifest,
        },
        "\n".join(lines),
    )


@verb(evidence, "pack", example="sentinel evidence pack runs/*/evidence/step12-slot3-0011aabbccdd bundle.tar")
@click.argument("source", metavar="DIR", type=click.Path(path_type=Path, file_okay=False))
@click.argument("target", metavar="TAR", type=click.Path(path_type=Path, dir_okay=False))
def pack_(app: App, source: Path, target: Path) -> None:
    """Make one tar of a bundle, with the weights that it shares with others, to hand to somebody else."""
    from sentinel_market.evidence import bundle_digest, pack, read_any
    from sentinel_market.evidence.update import is_update, read_update_bundle

    if target.exists():
        raise ConfigError(f"{target} exists already, and is not overwritten; name another file")
    with opened(source) as (directory, _):
        bundle = read_update_bundle(directory) if is_update(directory) else read_any(directory)
        data = pack(directory, weights_directory=directory.absolute().parent / "weights")
        digest = bundle_digest(directory).hex()
    try:
        target.write_bytes(data)
    except OSError as error:
        raise ConfigError(f"cannot write {target}: {error.strerror}") from None
    weights = "" if bundle.weights is not None else "; WITHOUT the weights, which are not here"
    app.emit(
        {"file": str(target), "bytes": len(data), "evidence_hash": digest, "weights": bundle.weights is not None},
        f"{target}: {len(data):,} bytes, evidence {digest}{weights}",
    )
