"""The readers of strangers' JSON give either the value that was written or one clear error."""

import json
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import ValidationError

from sentinel_market.engine.config.manifest import CheckpointManifest
from sentinel_market.node.job.session import require_job_file
from sentinel_market.protocol.causes import Cause
from sentinel_market.protocol.job import JobSpec
from sentinel_market.protocol.messages import Envelope, EvidenceIndex, Reason, RoundMessage, open_envelope, sign_message
from sentinel_market.protocol.signing import SigningKey
from sentinel_market.utils.errors import MalformedError, SpecError
from sentinel_market.utils.version import PROTOCOL_VERSION
from tests.unit.protocol.support import JOB, first_leases, make_record, make_spec

KEY = SigningKey(b"\x01" * 32)
MESSAGE = RoundMessage(
    job=JOB,
    record=make_record(first_leases(0), (0,)),
    drops=(Reason(cause=Cause.QUALIFYING_STEP, details="a"),),
)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=3), inner, max_size=3),
    max_leaves=4,
)


def mutate(tree: Any, data: st.DataObject) -> Any:
    """Replace one value somewhere in a JSON tree."""
    if isinstance(tree, dict | list) and tree and data.draw(st.integers(0, 9)):
        key = data.draw(st.sampled_from(list(tree) if isinstance(tree, dict) else range(len(tree))))
        tree[key] = mutate(tree[key], data)
        return tree
    return data.draw(VALUES)


def test_a_message_names_its_signer_and_a_change_names_another() -> None:
    envelope = sign_message(KEY, MESSAGE).envelope
    changed = Envelope(text=envelope.text.replace('"last":false', '"last":true'), signature=envelope.signature)

    assert open_envelope(envelope).message == MESSAGE
    assert open_envelope(envelope).signer == KEY.address
    assert open_envelope(changed).signer != KEY.address


def test_a_message_has_only_one_text() -> None:
    envelope = sign_message(KEY, MESSAGE).envelope

    with pytest.raises(MalformedError):
        open_envelope(Envelope(text=envelope.text + " ", signature=envelope.signature))


@pytest.mark.slow
@given(st.data())
def test_a_mutated_message_is_read_or_refused(data: st.DataObject) -> None:
    envelope = sign_message(KEY, MESSAGE).envelope
    text = json.dumps(mutate(json.loads(envelope.text), data), separators=(",", ":"))
    with suppress(MalformedError):
        message = open_envelope(Envelope(text=text, signature=envelope.signature)).message
        assert isinstance(message, RoundMessage)
        assert all(drop.describe().isprintable() for drop in message.drops)


@given(st.data())
def test_a_mutated_job_file_is_read_or_refused_in_printable_words(data: st.DataObject) -> None:
    content = json.dumps(mutate(json.loads(make_spec().to_bytes()), data), indent=1).encode()
    try:
        assert JobSpec.from_bytes(content).to_bytes() == content
    except SpecError as error:
        assert str(error).isprintable()


@pytest.mark.parametrize("content", [b"[" * 100_000, b'"' * 100_000, b"9" * 100_000, b"\xff\xfe", b""])
def test_junk_is_refused(content: bytes) -> None:
    for reader in (JobSpec, CheckpointManifest, EvidenceIndex, Envelope):
        with pytest.raises((SpecError, MalformedError)):
            reader.from_bytes(content)


def test_a_sentence_cannot_end_with_a_line_break() -> None:
    with pytest.raises(ValidationError):
        Reason(cause=Cause.FAULT, details="a\n")


def test_a_job_of_another_version_says_who_must_update() -> None:
    with pytest.raises(SpecError, match="update this program"):
        replace(make_spec(), version=PROTOCOL_VERSION + 1).checked()


def test_a_job_file_with_other_fields_is_only_shown_and_names_the_way_out() -> None:
    file = (Path(__file__).parents[2] / "vectors" / "job-21.json").read_bytes().rstrip()
    with pytest.raises(SpecError, match=r"protocol version 21, .* use the release that posted it"):
        JobSpec.from_bytes(file)
    assert JobSpec.from_archive(file).version == 21


def test_a_job_of_an_earlier_version_is_read_but_not_served(tmp_path: Path) -> None:
    spec = replace(make_spec(), version=PROTOCOL_VERSION - 1)
    assert spec.checked() == spec
    participant = Mock(directory=tmp_path, **{"coordinator.get_job_file.return_value": spec})
    with pytest.raises(SpecError, match=str(spec.version)):
        require_job_file(participant, Mock(id="job", **{"terms.job_file": spec.digest()}))
