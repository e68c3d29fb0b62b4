"""Checks whether a program can listen on a TCP port."""

import socket

from sentinel_market.utils.errors import ConfigError


def require_free_port(host: str, port: int) -> None:
    """Raise ConfigError if the coordinator's port is not free."""
    reason = port_error(host, port)
    if reason:
        raise ConfigError(
            f"the coordinator cannot listen on port {port} of {host}: {reason}; stop the other program "
            "(`sentinel network down`, if it is an earlier network), or choose another port with --port"
        )


def port_error(host: str, port: int) -> str:
    """Try to bind a port. Return the OS's error message, or "" if the port is free."""
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError as error:
            return str(error.strerror)
    return ""
