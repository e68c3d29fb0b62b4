"""The self-signed TLS certificate of the coordinator of `sentinel network up --share`."""

from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID


def make_certificate() -> bytes:
    """Return a new private key and its certificate in PEM form.

    The network's members pin the certificate: they accept this one and no other. So it names no host, and is valid at
    any time that a member's clock may show.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "Sentinel Market coordinator")])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(datetime(2000, 1, 1, tzinfo=UTC))
        .not_valid_after(datetime(9999, 12, 31, tzinfo=UTC))
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .sign(key, hashes.SHA256())
    )
    key_text = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return key_text + certificate.public_bytes(serialization.Encoding.PEM)


def leaf_certificate(content: bytes) -> str:
    """Return the leaf certificate of a PEM chain."""
    return x509.load_pem_x509_certificates(content)[0].public_bytes(serialization.Encoding.PEM).decode()
