"""The NOTIFY payloads with which coordinators on a shared database announce their writes, to save a query."""

from typing import Annotated, Final, Literal

from pydantic import Field, TypeAdapter

from sentinel_market.protocol.status import SeenStatus, Status
from sentinel_market.utils.blobs import JsonModel

_MAX_PAYLOAD_BYTES: Final = 7999  # This is PostgreSQL's limit.


class StoredStatus(JsonModel):
    """The newest status of a key. `seen_at` is in Unix seconds of the coordinator's clock."""

    key: str
    status: Status
    seen_at: float

    def seen(self, now: float) -> SeenStatus:
        """Return the status with its age."""
        return SeenStatus(status=self.status, key=self.key, age=max(0, int(now - self.seen_at)))


class NewMessage(JsonModel):
    """A message was appended to a feed. `content` is its text and its signature, or None if they are too long."""

    kind: Literal["message"] = "message"
    job: str
    position: int
    topic: str
    content: tuple[str, str] | None


class NewStatus(JsonModel):
    """A status was renewed. If `content` is None, any of the job's statuses may have changed."""

    kind: Literal["status"] = "status"
    job: str
    content: StoredStatus | None


Notification = NewMessage | NewStatus
_NOTIFICATION: TypeAdapter[Notification] = TypeAdapter(Annotated[Notification, Field(discriminator="kind")])


def encode_notification(notification: Notification) -> str:
    """Return the payload of a NOTIFY. Content that does not fit is left out, so readers query it."""
    payload = notification.to_bytes()
    if len(payload) > _MAX_PAYLOAD_BYTES:
        payload = notification.model_copy(update={"content": None}).to_bytes()
    return payload.decode()


def decode_notification(payload: str) -> Notification:
    """Invert `encode_notification`."""
    return _NOTIFICATION.validate_json(payload)
