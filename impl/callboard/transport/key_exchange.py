"""Explains why a TLS handshake with Dapr fails on an older OpenSSL.

By Dapr's source, its sidecars and Sentry accept only hybrid post-quantum key exchanges from 1.19.4 on.
"""

import ssl

_NO_COMMON_GROUP = frozenset({"NO_SUITABLE_KEY_SHARE", "SSLV3_ALERT_HANDSHAKE_FAILURE"})
"""OpenSSL's reasons on the server and on the client."""


def explain_key_exchange(error: ssl.SSLError) -> str | None:
    """Return the likely cause and the remedy if a handshake has failed for lack of a common key exchange.

    The version of OpenSSL does not decide this, because its configuration file can disable the hybrid groups.
    """
    if error.reason not in _NO_COMMON_GROUP:
        return None
    return (
        f"TLS failed: {error.reason}. Dapr 1.19.4 and later require a hybrid key exchange, which needs a Python with "
        f"OpenSSL 3.5 or newer, configured to allow the group X25519MLKEM768. This one has {ssl.OPENSSL_VERSION}"
    )
