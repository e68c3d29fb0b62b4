"""The TLS trust store for connections to the coordinator or an RPC node, with certificate pinning."""

import ssl
from functools import cache

import certifi


@cache
def client_context(certificate: str | None) -> ssl.SSLContext:
    """Return a context that trusts only this certificate (PEM), or with None the public authorities.

    A pinned certificate is valid under every host name, so the operator's address may change.

    Raises:
        ssl.SSLError: The text is not a certificate.
    """
    if certificate is None:
        context = ssl.create_default_context(cafile=certifi.where())
        context.load_default_certs()
        return context
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    context.load_verify_locations(cadata=certificate)
    return context
