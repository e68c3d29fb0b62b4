"""The release that a coordinator serves, and the `pip install` line that installs it.

Programs of every version must understand each other here, so the header and the wheel's path must never change.
"""

import re
import shlex
from dataclasses import dataclass
from typing import Final
from urllib.parse import urlsplit

from sentinel_market.network.transport.proxy import host_and_port
from sentinel_market.utils.errors import ProtocolMismatchError
from sentinel_market.utils.settings import is_loopback
from sentinel_market.utils.version import COMPATIBILITY_TAG, VERSION_TEXT

RELEASE_HEADER: Final = "Sentinel-Release"
"""Every answer of the coordinator has this header. Its value is `VERSION+BUILD SHA256`."""
_HEADER_VALUE: Final = re.compile(rb"([0-9]{1,6}\.[0-9]{1,6}\.[0-9]{1,6})\+([0-9a-z]{1,32}) ([0-9a-f]{64})")


@dataclass(frozen=True, kw_only=True)
class Release:
    """A wheel of this package.

    Attributes:
        version: The program's version.
        build: The `COMPATIBILITY_TAG`, `h`, and a digest of the source files, as in `p27n12h1a2b3c4d`. pip skips a
            wheel whose version is installed, so the digest lets it install a change that has no new version.
        sha256: The digest of the wheel, in hex.
    """

    version: str
    build: str
    sha256: str

    @property
    def filename(self) -> str:
        """The name of the wheel's file."""
        return f"sentinel_market-{self.version}+{self.build}-py3-none-any.whl"

    @property
    def path(self) -> str:
        """The path at which the coordinator serves the wheel."""
        return f"/wheel/{self.filename}"

    @property
    def header(self) -> str:
        """The value of RELEASE_HEADER."""
        return f"{self.version}+{self.build} {self.sha256}"

    def install_line(self, url: str) -> str:
        """Return the shell command that installs this release from the coordinator at a URL, for every member's role.

        pip cannot verify a self-signed certificate, so it skips that check for this one host, and checks the hash.
        """
        requirement = f"sentinel-market[tune] @ {url.rstrip('/')}{self.path}#sha256={self.sha256}"
        return shlex.join(["pip", "install", "--trusted-host", host_and_port(urlsplit(url)), requirement])


def parse_release(header: bytes) -> Release | None:
    """Parse the untrusted value of RELEASE_HEADER, or return None if it is malformed."""
    match = _HEADER_VALUE.fullmatch(header)
    if match is None:
        return None
    version, build, sha256 = (part.decode() for part in match.groups())
    return Release(version=version, build=build, sha256=sha256)


def require_compatible(url: str, header: bytes) -> None:
    """Compare the release header of an authenticated coordinator's response with this program's protocol and numerics.

    Raises:
        ProtocolMismatchError: They differ. Over TLS, the message ends with the network's pip line.
    """
    release = parse_release(header)
    # A proxy's own error page names no release.
    if release is None or release.build.startswith(f"{COMPATIBILITY_TAG}h"):
        return
    mismatch = f"the network at {url} runs version {release.version}, which does not work with this {VERSION_TEXT}"
    parts = urlsplit(url)
    # Without TLS, an attacker could replace the wheel and its hash, so no install line is shown.
    if parts.scheme != "https" and not is_loopback(parts.hostname or ""):
        raise ProtocolMismatchError(f"{mismatch}; ask its operator for the line that installs it")
    raise ProtocolMismatchError(
        f"{mismatch}; install it with this line, and run your command again:\n  {release.install_line(url)}"
    )
