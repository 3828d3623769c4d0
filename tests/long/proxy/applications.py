"""The WSGI applications of peers.py: a mirror, and an OpenID provider whose refresh tokens are valid once."""

import base64
import functools
import json
import secrets
import subprocess
import time
from collections.abc import Callable
from typing import Any
from urllib.parse import parse_qs

StartResponse = Callable[[str, list[tuple[str, str]]], object]

KEY_FILE = "/tmp/provider.key"
ISSUER = "http://provider.test"
CLIENT = "orca"

unused_tokens: set[str] = set()
counts = {"refreshed": 0, "replayed": 0}


def mirror(environ: dict[str, Any], start_response: StartResponse) -> list[bytes]:
    """Describes the request in a cacheable response. Like Django, it reads only a body with a length."""
    body = environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
    seen = {
        "bytes": len(body),
        "scheme": environ.get("HTTP_X_FORWARDED_PROTO"),
        "user": environ.get("HTTP_X_AUTH_REQUEST_EMAIL"),
    }
    start_response("200 OK", [("Content-Type", "application/json"), ("Cache-Control", "public, max-age=60")])
    return [json.dumps(seen).encode()]


def provider(environ: dict[str, Any], start_response: StartResponse) -> list[bytes]:
    status = "200 OK"
    response: object = counts
    if environ["PATH_INFO"] == "/keys":
        response = {"keys": [{"kty": "RSA", "alg": "RS256", "kid": "1", "e": "AQAB", "n": encode(modulus())}]}
    elif environ["PATH_INFO"] == "/token":
        form = parse_qs(environ["wsgi.input"].read().decode())
        if "refresh_token" not in form:
            response = issue_tokens()
        elif form["refresh_token"][0] in unused_tokens:
            unused_tokens.remove(form["refresh_token"][0])
            counts["refreshed"] += 1
            response = issue_tokens()
        else:
            counts["replayed"] += 1
            status, response = "400 Bad Request", {"error": "invalid_grant"}

    start_response(status, [("Content-Type", "application/json")])
    return [json.dumps(response).encode()]


def issue_tokens() -> dict[str, object]:
    refresh_token = secrets.token_hex(16)
    unused_tokens.add(refresh_token)
    claims = {"iss": ISSUER, "aud": CLIENT, "sub": "ann", "email": "ann@shop.test", "exp": int(time.time()) + 600}
    return {
        "token_type": "Bearer",
        # So long that the session needs more than one cookie.
        "access_token": secrets.token_urlsafe(3000),
        "refresh_token": refresh_token,
        "expires_in": 600,
        "id_token": sign(claims),
    }


def sign(claims: object) -> str:
    modulus()
    message = ".".join(encode(json.dumps(part).encode()) for part in [{"alg": "RS256", "kid": "1"}, claims])
    signature = subprocess.check_output(["openssl", "dgst", "-sha256", "-sign", KEY_FILE], input=message.encode())
    return f"{message}.{encode(signature)}"


@functools.cache
def modulus() -> bytes:
    """Generates the signing key at the first call."""
    subprocess.run(["openssl", "genrsa", "-out", KEY_FILE, "2048"], check=True)
    printed = subprocess.check_output(["openssl", "rsa", "-in", KEY_FILE, "-noout", "-modulus"], text=True)
    return bytes.fromhex(printed.strip().removeprefix("Modulus="))


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")
