"""Downloads, configures and starts the proxies with which Orca is compared.

They keep connections to the replica, stream bodies, log no requests and set the same request headers as Orca, except
that Traefik cannot generate a request ID. nginx and HAProxy also remove the headers that a client could use to forge
its address, as Orca does.
"""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from host import Failure, require, run
from machines import REPOSITORY
from nodes import REPLICA_PORT, Node, Proxy

NGINX, HAPROXY, CADDY, TRAEFIK = "nginx", "haproxy", "caddy", "traefik"
CACHE = Path(os.environ.get("BENCH_PEERS", REPOSITORY / "target/bench-peers")).resolve()
ARCHIVE = "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian"
# conda-forge has no HAProxy, and its nginx is a debug build.
DEBIAN_PROGRAMS = {NGINX: "usr/sbin/nginx", HAPROXY: "usr/sbin/haproxy", CADDY: "usr/bin/caddy"}
FORGEABLE = ["Forwarded", "X-Real-IP", "X-Client-IP", "X-Cluster-Client-IP", "True-Client-IP", "CF-Connecting-IP"]
# Orca and HAProxy match these by their prefix, which nginx cannot.
PREFIXED = ["X-Forwarded-Port", "X-Forwarded-Server", "X-Forwarded-Prefix", "X-Original-URL", "X-Original-Host"]
# More than the concurrent requests of any scenario.
IDLE_UPSTREAM_CONNECTIONS = 1024
CLIENT_CONNECTIONS = 8192


@dataclass(frozen=True)
class Settings:
    directory: Path
    http_port: int
    https_port: int
    replica: str


@dataclass(frozen=True)
class Peer:
    name: str
    command: list[str]

    @staticmethod
    def parse(argument: str) -> "Peer":
        """Parses `NAME[=PROGRAM]`. Without a program, the newest release is downloaded once."""
        name, _, program = argument.partition("=")
        require(name in CONFIGURATIONS, f"unknown peer {name}; the peers are {', '.join(CONFIGURATIONS)}")
        if program:
            require(os.access(program, os.X_OK), f"{program} is not an executable file")
            return Peer(name, [os.path.abspath(program)])

        try:
            return Peer(name, from_debian(name) if name in DEBIAN_PROGRAMS else from_conda_forge(name))
        except Failure as failure:
            raise Failure(f"cannot download {name}; install it and pass {name}=PROGRAM: {failure}") from failure

    def version(self) -> str:
        option = "-v" if self.name in (NGINX, HAPROXY) else "version"
        output = subprocess.run([*self.command, option], capture_output=True, text=True)
        number = re.search(r"\d+\.\d+\.\d+", output.stdout + output.stderr)
        return f"{self.name} {number[0] if number else '(unknown version)'}"

    def start(self, node: Node, replica_port: int = REPLICA_PORT) -> Proxy:
        index = list(CONFIGURATIONS).index(self.name)
        settings = Settings(node.directory, 8000 + index, 8440 + index, f"{node.replica_address}:{replica_port}")
        create_certificate(node.directory)

        pid = node.start_peer(self.name, [*self.command, *CONFIGURATIONS[self.name](settings)])
        proxy = Proxy(self.name, pid, node.address, settings.http_port, settings.https_port)
        node.testbed.wait_for(proxy, node.log(self.name))
        return proxy


def from_debian(name: str) -> list[str]:
    """Unpacks a package and its libraries from Debian experimental or unstable. The host's packages stay unchanged."""
    root, work = CACHE / "debian", CACHE / "download"
    if not root.exists():
        require(shutil.which("apt-get") is not None, "apt-get is missing")
        print("downloading nginx, HAProxy and Caddy from Debian", file=sys.stderr)
        shutil.rmtree(work, ignore_errors=True)
        for directory in ("lists/partial", "archives/partial"):
            (work / directory).mkdir(parents=True)
        (work / "sources.list").write_text(f"{ARCHIVE} sid main\n{ARCHIVE} experimental main\n")
        (work / "preferences").write_text(
            f"Package: {' '.join(DEBIAN_PROGRAMS)} nginx-common\nPin: release a=experimental\nPin-Priority: 500\n"
        )
        (work / "status").touch()

        paths = {"Etc::sourcelist": "sources.list", "Etc::preferences": "preferences", "Cache": ""}
        paths |= {"State::lists": "lists", "State::status": "status"}
        apt = ["apt-get", "-o", "Dir::Etc::sourceparts=-", "-o", "Acquire::Languages=none"]
        apt += [f"--option=Dir::{option}={work / path}" for option, path in paths.items()]
        run(*apt, "update")
        run(*apt, "install", "--yes", "--download-only", "--no-install-recommends", *DEBIAN_PROGRAMS)
        for package in work.glob("archives/*.deb"):
            run("dpkg", "--extract", package, work / "files")
        (work / "files").rename(root)
        shutil.rmtree(work)

    [loader] = root.glob("usr/lib/*-linux-gnu/ld-linux*")
    return [str(loader), "--library-path", str(loader.parent), str(root / DEBIAN_PROGRAMS[name])]


def from_conda_forge(name: str) -> list[str]:
    program = CACHE / name / "bin" / name
    if not program.exists():
        require(shutil.which("micromamba") is not None, "micromamba is missing")
        print(f"downloading {name} from conda-forge", file=sys.stderr)
        channel = ["--override-channels", "--channel", "conda-forge"]
        run("micromamba", "create", "--yes", "--quiet", *channel, "--prefix", CACHE / name, name)
    return [str(program)]


def create_certificate(directory: Path) -> None:
    """Uses P-256, as Orca's own certificates do. HAProxy finds the key by its name."""
    if not (directory / "tls.pem").exists():
        key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes"]
        name = ["-subj", "/CN=localhost", "-addext", "subjectAltName=DNS:localhost"]
        run("openssl", "req", "-x509", *key, *name, "-keyout", directory / "tls.pem.key", "-out", directory / "tls.pem")


def configure_nginx(settings: Settings) -> list[str]:
    temporary = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    file = settings.directory / "nginx.conf"
    file.write_text(f"""
        daemon off;
        master_process off;
        pid nginx.pid;
        events {{ worker_connections {2 * CLIENT_CONNECTIONS}; }}
        http {{
            access_log off;
            keepalive_requests 1000000000;
            {" ".join(f"{name}_temp_path nginx-{name};" for name in temporary)}
            map $http_upgrade $hop {{ default upgrade; '' ''; }}
            upstream replica {{
                server {settings.replica};
                keepalive {IDLE_UPSTREAM_CONNECTIONS};
                keepalive_requests 1000000000;
            }}
            server {{
                listen {settings.http_port} backlog=4096;
                listen {settings.https_port} backlog=4096 ssl;
                http2 on;
                ssl_certificate tls.pem;
                ssl_certificate_key tls.pem.key;
                proxy_http_version 1.1;
                proxy_buffers 16 16k;
                proxy_max_temp_file_size 0;
                proxy_request_buffering off;
                proxy_set_header Host $http_host;
                proxy_set_header Connection $hop;
                proxy_set_header Upgrade $http_upgrade;
                proxy_set_header X-Forwarded-For $remote_addr;
                proxy_set_header X-Forwarded-Proto $scheme;
                proxy_set_header X-Forwarded-Host $http_host;
                proxy_set_header X-Request-Id $request_id;
                {" ".join(f"proxy_set_header {name} '';" for name in FORGEABLE + PREFIXED)}
                location / {{ proxy_pass http://replica; }}
            }}
        }}
    """)
    return ["-e", "stderr", "-p", str(settings.directory), "-c", str(file)]


def configure_haproxy(settings: Settings) -> list[str]:
    removals = "\n".join(f"http-request del-header {name}" for name in FORGEABLE)
    file = settings.directory / "haproxy.conf"
    file.write_text(f"""
        global
            nbthread 1
            maxconn {CLIENT_CONNECTIONS}
        defaults
            mode http
            http-reuse always
            timeout connect 5s
            timeout client 75s
            timeout server 75s
        frontend clients
            bind :{settings.http_port} backlog 4096
            bind :{settings.https_port} backlog 4096 ssl crt tls.pem alpn h2,http/1.1
            unique-id-format %[rand,hex]%[rand,hex]
            http-request del-header x-forwarded- -m beg
            http-request del-header x-original- -m beg
            {removals}
            http-request set-header X-Forwarded-For %[src]
            http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]
            http-request set-header X-Forwarded-Host %[req.hdr(host)]
            http-request set-header X-Request-Id %[unique-id]
            default_backend replica
        backend replica
            server replica {settings.replica}\n""")
    return ["-db", "-f", str(file)]


def configure_caddy(settings: Settings) -> list[str]:
    file = settings.directory / "Caddyfile"
    file.write_text(f"""
        {{
            admin off
            auto_https off
        }}
        (proxy) {{
            reverse_proxy {settings.replica} {{
                header_up X-Request-Id {{http.request.uuid}}
                transport http {{
                    keepalive_idle_conns_per_host {IDLE_UPSTREAM_CONNECTIONS}
                }}
            }}
        }}
        http://localhost:{settings.http_port} {{
            import proxy
        }}
        https://localhost:{settings.https_port} {{
            tls tls.pem tls.pem.key
            import proxy
        }}
    """)
    return ["run", "--config", str(file)]


def configure_traefik(settings: Settings) -> list[str]:
    routers = {
        "http": {"rule": "PathPrefix(`/`)", "service": "replica", "entryPoints": ["http"]},
        "https": {"rule": "PathPrefix(`/`)", "service": "replica", "entryPoints": ["https"], "tls": {}},
    }
    services = {"replica": {"loadBalancer": {"servers": [{"url": f"http://{settings.replica}"}]}}}
    tls = {"certificates": [{"certFile": "tls.pem", "keyFile": "tls.pem.key"}]}
    # JSON is valid YAML. A file named traefik.yaml would be read as the static configuration.
    file = settings.directory / "traefik-routes.yaml"
    file.write_text(json.dumps({"http": {"routers": routers, "services": services}, "tls": tls}))
    return [
        "--global.checkNewVersion=false",
        "--global.sendAnonymousUsage=false",
        f"--entryPoints.http.address=:{settings.http_port}",
        f"--entryPoints.https.address=:{settings.https_port}",
        f"--serversTransport.maxIdleConnsPerHost={IDLE_UPSTREAM_CONNECTIONS}",
        f"--providers.file.filename={file}",
        "--providers.file.watch=false",
    ]


# Each function writes the configuration, and returns the program's arguments.
CONFIGURATIONS: dict[str, Callable[[Settings], list[str]]] = {
    NGINX: configure_nginx,
    HAPROXY: configure_haproxy,
    CADDY: configure_caddy,
    TRAEFIK: configure_traefik,
}
