//! Errors that are recognized by their wording alone. The first matching rule applies.

use orca_model::diagnosis::Code;
use orca_model::id::ServiceName;

use orca_model::keys::Keys;

#[derive(Debug, PartialEq, Eq)]
pub struct Rule {
    /// Alternatives in lower case, separated by `|`. `*` matches any text.
    patterns: &'static str,
    /// A diagnosis code that replaces the generic one for the process's exit.
    pub code: Option<Code>,
    pub category: Category,
    pub cause: &'static str,
    /// A template for [`Rule::fix`].
    fix: &'static str,
}

/// What an error shows about a service whose requests seem to succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Category {
    /// An exhausted resource, which is a problem at any log level.
    Limit,
    /// A fault of the service, its settings or its dependencies.
    Fault,
    /// A setting that makes it reject valid requests.
    Rejection,
    /// An error that clients can cause, or one that is part of normal operation.
    Ambiguous,
}

impl Rule {
    const fn new(patterns: &'static str, cause: &'static str, fix: &'static str) -> Rule {
        Rule { patterns, code: None, category: Category::Fault, cause, fix }
    }

    const fn with_code(self, code: Code) -> Rule {
        Rule { code: Some(code), ..self }
    }

    const fn with_category(self, category: Category) -> Rule {
        Rule { category, ..self }
    }

    /// The next step for the service `name`.
    pub fn fix(&self, keys: &Keys, name: &ServiceName) -> String {
        let service = name.to_string();
        let arguments = [
            ("{name}", service.as_str()),
            ("{project}", name.project.as_str()),
            ("{memory}", keys.memory),
            ("{env}", keys.env),
            ("{deploy}", keys.deploy),
            ("{readiness}", keys.readiness),
            ("{liveness}", keys.liveness),
        ];
        arguments.iter().fold(self.fix.to_owned(), |fix, (placeholder, value)| fix.replace(placeholder, value))
    }
}

/// The cause of each rule.
pub fn rule_causes() -> impl Iterator<Item = &'static str> {
    SPECIFIC.iter().chain(GENERAL).map(|rule| rule.cause)
}

/// The first of `rules` that matches a line in lower case.
pub fn find(rules: &'static [Rule], lowercase: &str) -> Option<&'static Rule> {
    rules.iter().find(|rule| rule.patterns.split('|').any(|pattern| matches_pattern(lowercase, pattern)))
}

/// Whether the line contains the parts of the pattern in order. `*` separates the parts.
fn matches_pattern(line: &str, pattern: &str) -> bool {
    pattern.split('*').try_fold(line, |rest, part| Some(rest.split_once(part)?.1)).is_some()
}

pub const SHARED_MEMORY_FULL: Rule = Rule::new(
    "shared memory segment*no space left|/dev/shm*no space left|no space left*/dev/shm|insufficient shared memory",
    "its shared memory (/dev/shm) is full",
    "raise `shm_size` for this service",
)
.with_code(Code::DiskFull);

pub const SQLITE_LOCKED: Rule = Rule::new(
    "database is locked|database table is locked|sqlite_busy",
    "a transaction of another connection holds the lock of its SQLite database",
    "keep write transactions short, and make connections wait for the lock (PRAGMA busy_timeout=5000); in WAL mode \
     (PRAGMA journal_mode=WAL), readers do not block writers",
)
.with_category(Category::Limit);

/// Rules that take precedence over the parsers of hosts, names and variables.
pub const SPECIFIC: &[Rule] = &[
    Rule::new(
        "\\r'*no such file|\\r’|\\r\": no such file|\\r'*not found|\\r: |^m: |syntax error*\\r'|\
         use -[v]s to pass options",
        "a script has Windows line endings (CRLF)",
        "convert the script to LF (`dos2unix`, and `*.sh text eol=lf` in .gitattributes), then rebuild the image",
    ),
    Rule::new(
        "exec format error|invalid elf header|wrong elf class|error relocating|cannot execute binary file|\
         compiled against a different node|could not locate the query engine|for another platform",
        "a binary or native module is built for another platform, or a script has no `#!` line",
        "build it inside the image for the node's architecture, and exclude node_modules in .dockerignore; start a \
         script with a `#!` line",
    ),
    Rule::new(
        "exec /*: no such file or directory|exec ./*: no such file or directory|exec user process caused|\
         bad interpreter|cannot execute: required file not found|env: *no such file or directory",
        "its entry point cannot be started: the interpreter or loader is missing, or the script has CRLF line endings",
        "convert the script to LF line endings, and name an interpreter that the image has in its `#!` line; for a \
         binary, install its C library",
    ),
    Rule::new(
        "address already in use|eaddrinuse|port * already in use|port * is in use",
        "the port it tries to listen on is in use",
        "make it listen on another port, or stop the process that uses this one",
    )
    .with_code(Code::PortTaken),
    Rule::new(
        "cannot assign requested address*bind|bind*cannot assign requested address|listen eaddrnotavail",
        "it tries to listen on an address that its container does not have",
        "make it listen on 0.0.0.0",
    ),
    Rule::new(
        "read-only file system|erofs:|erofs'",
        "it writes to a file system that is read-only",
        "make it write to a volume without `read_only`, or to a directory in `tmpfs`",
    )
    .with_code(Code::ReadOnly),
    SHARED_MEMORY_FULL,
    Rule::new(
        "limit for number of file watchers|inotify*limit",
        "it reached the node's limit on file watchers",
        "run it without watch mode, or raise fs.inotify.max_user_watches on the node",
    ),
    Rule::new(
        "no space left on device|enospc|disk quota exceeded|database or disk is full",
        "a disk it writes to is full",
        "free space there; `orca df` shows what uses the disk; if it writes to \
         /dev/shm, raise `shm_size`",
    )
    .with_code(Code::DiskFull),
    Rule::new(
        "permission denied for |permission denied to create|must be owner of|command denied to user|\
         access denied for user*to database|not authorized on * to execute",
        "its database user lacks a privilege",
        "grant the privilege as the database's administrator (GRANT), or make this user the owner of the database",
    )
    .with_code(Code::PermissionDenied),
    Rule::new(
        "bind*unix:*permission denied|listen unix*permission denied|listen eacces: permission denied /",
        "it was denied permission to create its Unix socket",
        "put the socket in a directory that its `user` can write to, such as /tmp",
    )
    .with_code(Code::PermissionDenied),
    Rule::new(
        "bind*permission denied|listen eacces|listen tcp*permission denied",
        "it was denied permission to listen on its port",
        "make it listen on a port above 1023, and set `port` accordingly",
    )
    .with_code(Code::PermissionDenied),
    Rule::new(
        "sh: *permission denied|exec: *permission denied",
        "it was denied permission to run or write a file from a script",
        "make the file executable in the image (chmod +x), or give the container's `user` access to it",
    )
    .with_code(Code::PermissionDenied),
    Rule::new(
        "permission denied|eacces:|eacces'|eacces)|eacces |\
         accessdeniedexception|unauthorizedaccessexception|has wrong ownership|\
         has invalid permissions|ch*: operation not permitted|eperm:|is not writable|readonly database|\
         read-only directory",
        "it was denied permission to access a file",
        "set `user` to the owner of the files, or change their owner (chown) in the image or the volume",
    )
    .with_code(Code::PermissionDenied),
    Rule::new(
        "disallowedhost|invalid http_host|blocked host|invalid host header|blocked request*host|untrusted host|\
         untrusted domain|host * is not trusted|invalid hostname",
        "it rejects the Host header of requests",
        "add the host to its allowed hosts (Django: ALLOWED_HOSTS; Rails: config.hosts; Vite: server.allowedHosts), \
         or set `host` in {readiness} and {liveness} if only the probes are rejected",
    )
    .with_category(Category::Rejection),
    Rule::new(
        "origin checking failed|referer checking failed|origin header*didn't match|origin*not an accepted origin|\
         request origin not allowed|origin not allowed|cross-site post form submissions|does not match*origin|\
         referrer does not match the host|invalid cors request|not allowed by cors|could not check origin",
        "it rejects the origin of requests, because it does not know its public URL or scheme",
        "add its public URL to the trusted origins (Django: CSRF_TRUSTED_ORIGINS), and make it trust X-Forwarded-Proto",
    )
    .with_category(Category::Rejection),
    Rule::new(
        "intended to send too large body|entity too large|payloadtoolarge|requestdatatoobig|body too large|\
         content-length of*exceeds the limit|maxuploadsizeexceeded",
        "it rejects request bodies above its own size limit",
        "raise the application's limit (nginx: client_max_body_size; PHP: post_max_size and upload_max_filesize)",
    )
    .with_category(Category::Rejection),
    Rule::new(
        "directory index of*is forbidden|no matching directoryindex|primary script unknown",
        "its document root lacks the index file or the script",
        "correct the document root in the web server's configuration, and check that no volume hides the files",
    )
    .with_category(Category::Ambiguous),
    Rule::new(
        "upstream sent too big header",
        "its web server's buffer is too small for the application's response headers",
        "raise proxy_buffer_size or fastcgi_buffer_size in its nginx configuration, or send smaller cookies",
    )
    .with_category(Category::Limit),
    Rule::new(
        "queuepool limit|pool exhausted|pool is exhausted|pooltimeout|connection is not available, request timed out|\
         could not obtain a connection from the pool|timeout acquiring a connection|timed out fetching a new connection|\
         timeout exceeded when trying to connect|pool timed out|connection pool timeout",
        "all connections of its own connection pool are in use",
        "return each connection to the pool, also after an error; if none leaks, enlarge the pool",
    )
    .with_category(Category::Limit),
    Rule::new(
        "reached*max_children|worker_connections are not enough|reached maxrequestworkers|exceeded concurrency limit",
        "all of its workers or connection slots are in use",
        "raise the limit that the message names, or add replicas",
    )
    .with_category(Category::Limit),
    Rule::new(
        "can't start new thread|unable to create*native thread|fork*resource temporarily unavailable|\
         pthread_create*failed|failed to create new os thread|spawn*eagain|can't fork",
        "it cannot start another process or thread",
        "find the processes or threads that it does not end; if it needs that many, raise its limit on processes",
    )
    .with_category(Category::Limit),
    Rule::new(
        "command not allowed when used memory",
        "its Redis server has reached its memory limit, and refuses writes",
        "raise maxmemory on that server, or set a maxmemory-policy that evicts keys",
    )
    .with_category(Category::Limit),
    Rule::new(
        "misconf redis|misconf errors writing|misconf valkey",
        "its Redis server cannot save its data, and refuses writes",
        "give that server a writable data directory with free space; its log names the error",
    ),
    Rule::new(
        "write against a read only|in a read-only transaction|running with the --read-only|notwritableprimary",
        "it writes to a database server that is read-only",
        "connect to the primary server, or make that server writable",
    ),
    Rule::new(
        "connection already closed|cursor already closed|the connection is closed|connection has been closed|is not queryable|\
         connection is in closed state|after connection closed|reconnect until invalid transaction",
        "it keeps using a connection that has been closed, as after a restart of its database",
        "run `orca restart {name}`; to prevent this, make it reconnect, or let its pool test connections before use",
    ),
    Rule::new(
        "deadlock detected|deadlock found when|lock wait timeout|due to lock timeout",
        "its database transactions wait for each other's locks",
        "find the transaction that stays open, keep transactions short, and lock rows in the same order",
    )
    .with_category(Category::Ambiguous),
    Rule::new(
        "server does not support ssl|ssl is not enabled on the server|server refused tls|wrong version number|\
         wrong_version_number|http response to https client|not look like a tls handshake|packet length too long|\
         ssl is required, but the server|not support secure connection|unrecognized ssl message",
        "it uses TLS with a server that does not",
        "disable TLS for this connection (`sslmode=disable`, http://, redis://), or enable TLS on the server",
    ),
    Rule::new(
        "ssl connection is required|ssl/tls required|insecure transport are prohibited|connection is insecure|\
         http request to an https server|plain http request was sent to https",
        "a server requires TLS, but the connection is not encrypted",
        "enable TLS for this connection (`sslmode=require`, https://, rediss://)",
    ),
    Rule::new(
        "no pg_hba.conf entry|is not allowed to connect to this|running in protected mode",
        "the database does not accept this client's address, or accepts it only with TLS",
        "allow the client on the server (pg_hba.conf, a MySQL user at '%', a Redis password), or set `sslmode=require`",
    ),
    Rule::new(
        "not support authentication protocol|caching_sha2_password|public key retrieval is not allowed|\
         authentication method unknown|scram authentication requires|authentication type 10",
        "its database driver does not support the server's authentication method",
        "update the driver in the image (MySQL over JDBC: add `allowPublicKeyRetrieval=true` to the URL)",
    ),
    Rule::new(
        "no password supplied|password must be a string|using password: no|no password was provided",
        "it sends no password to a database that requires one",
        "pass the password in {env}, under the variable name that the application reads",
    ),
    Rule::new(
        "on socket \"/|unix domain socket|through socket '/|[2002] no such file|dial unix /*sql",
        "it connects to a database through a local socket, but the database runs in another container",
        "set the database host in its configuration to the name of the database service, not to localhost",
    ),
    Rule::new(
        "can't handle rdb format|featurecompatibilityversion*invalid|invalid*featurecompatibilityversion|\
         wrong mongod version|upgrade problem|wiredtiger*unsupported|cannot downgrade|cannot upgrade from|\
         invalid mysql server downgrade|unsupported redo log format|upgrade after a crash is not|\
         indexformattoo|cannot be downgraded|there appears to be postgresql data in",
        "the data in its volume was written by another version",
        // After a failed deploy, `orca rollback` would skip that version, because it is already running again.
        "set `image` to the version that wrote the data; then upgrade one major version at a time, or dump the data \
         and restore it into an empty volume",
    ),
    Rule::new(
        "exists but is not empty|data directory has files in it",
        "its data directory is not empty, so the database cannot be initialized",
        "use a subdirectory of the volume as the data directory (PostgreSQL: PGDATA; MySQL: --datadir)",
    ),
    Rule::new(
        "could not locate a valid checkpoint|disk image is malformed|bad file format reading the append|\
         page corruption",
        "its data files are corrupt",
        "choose a backup from before the corruption with `orca backup list {name}`, then run: orca backup restore \
         {name} --snapshot ID",
    ),
    SQLITE_LOCKED,
    Rule::new(
        "server is already running|pid file*exists|lock file*already exists",
        "a lock or PID file is held by another process, or was left by an earlier run",
        "if no other replica uses these files, remove the stale file in the entry point, before the server starts",
    ),
    Rule::new(
        "unable to lock",
        "another process holds a lock on its files",
        "stop the other process; if it is the previous replica, set `strategy = \"recreate\"` in {deploy}",
    ),
    Rule::new(
        "dirty database version|checksum mismatch for migration|migration checksum mismatch|failed migration|\
         can't locate revision|inconsistentmigrationhistory",
        "the migration history of its database does not match this version",
        "repair the failed or changed migration with the migration tool (orca run {name} -- COMMAND), then \
         deploy again",
    ),
    Rule::new(
        "unsupportedclassversionerror|must install or update .net|require a php version|your ruby version is|\
         node.js version*required|engine \"node\" is incompatible",
        "it requires another version of its runtime than the image has",
        "base the image on the runtime version that the application was built for",
    ),
    Rule::new(
        "err_require_esm|import statement outside a module|require is not defined in es module",
        "it mixes ES modules and CommonJS",
        "make `type` in package.json match the compiled code, and rebuild the image",
    ),
    Rule::new(
        "could not find driver|no suitable driver|call to undefined function|class * not found|bundler::gemnotfound|\
         in locally installed gems|vendor/autoload.php|could not load file or assembly|cannot import name",
        "a driver, extension or dependency is missing from the image, or has the wrong version",
        "install it when the image is built, and deploy the new image",
    ),
    Rule::new(
        "missing script|could not find a production build|no main manifest attribute|unable to access jarfile|\
         could not import module|failed to find attribute|can't open file|could not open input file|\
         application*.dll*does not exist",
        "its command names a file, script or module that the image does not have",
        "correct `command` or `working_dir`, or build and copy the application into the image",
    ),
    Rule::new(
        "allowed memory size of",
        "it reached PHP's `memory_limit`",
        "raise `memory_limit` in php.ini together with {memory}",
    )
    .with_category(Category::Limit),
    Rule::new(
        "vm.max_map_count*too low",
        "the node's vm.max_map_count is too low",
        "on the node: sysctl -w vm.max_map_count=262144, and add the setting to /etc/sysctl.d",
    ),
    Rule::new(
        "requires a cpu with|cpu does not support|illegal instruction",
        "it requires CPU instructions that the node does not have",
        "use an image built for older CPUs, or expose the host's CPU type to the virtual machine",
    ),
    Rule::new(
        "worker timeout",
        "a worker exceeded the application server's timeout",
        "find the slow request or startup step, or raise the timeout (Gunicorn: --timeout)",
    )
    .with_category(Category::Limit),
    Rule::new(
        "no application encryption key|missing*secret_key_base|missing encryption key|messageencryptor::invalidmessage",
        "its application key is missing or wrong",
        "store the key with `orca secrets set NAME --project {project} --restart`, and pass it in {env} \
         (Laravel: APP_KEY; Rails: SECRET_KEY_BASE or RAILS_MASTER_KEY)",
    ),
    Rule::new(
        "unable to locate credentials|invalidaccesskeyid|signaturedoesnotmatch|invalid api key|incorrect api key|\
         invalid token|401*unauthorized",
        "an API key or token is missing, or was rejected",
        "store a valid key with `orca secrets set NAME --project {project} --restart`, and pass it in {env}",
    )
    .with_category(Category::Ambiguous),
];

/// Rules for wording that also accompanies more specific errors.
pub const GENERAL: &[Rule] = &[
    Rule::new(
        "command not found|sh: *: not found|exec: *: not found|executable file not found",
        "it runs a command that is not in the image",
        "install the command in the image (production installs omit development dependencies), or correct `command`",
    ),
    Rule::new(
        "no such file or directory|enoent|filenotfound|nosuchfileexception|unable to open database file|\
         could not find file|failed to open stream",
        "a file or directory that it needs does not exist",
        "add it to the image or mount it, and check that no volume hides the path",
    ),
    Rule::new(
        "could not resolve placeholder|failed to configure a datasource|validation error*settings|\
         environment variable not found|notpresent|invalid environment variables|config validation error|\
         connectionstring*not been initialized|improperlyconfigured",
        "a required setting is missing or invalid",
        "set it in {env}, and deploy again",
    ),
    Rule::new(
        "invalid url|err_invalid_url|could not parse*url|invalid connection string|invalid scheme|invalid dsn|\
         invaliduri|invalid port|can't load plugin: sqlalchemy|url must start with",
        "a URL or connection string in its configuration is invalid",
        "correct its scheme, host and port in {env}, and percent-encode special characters in the password",
    ),
    Rule::new(
        "[emerg]|bad directive|fatal config file error|unknown variable|unrecognized configuration parameter|\
         configuration file*contains errors|yaml: *line|yamlexception|yaml.scanner|yaml.parser|toml*parse error|\
         error*pars*config|invalid config|syntax error on line|error*loading config|failed to load config",
        "its configuration is invalid",
        "correct the setting that the message names, and deploy again",
    ),
    Rule::new(
        "unknown flag|unknown option|unrecognized option|unrecognised option|unrecognized arguments|unknown command|\
         flag provided but not defined|unexpected argument|no such option",
        "it does not accept its command-line arguments",
        "correct `command` for this version of the image; each argument is a separate list element",
    ),
    Rule::new(
        "invalid literal for int|numberformatexception|strconv.*invalid syntax|parseinterror|err_socket_bad_port",
        "it cannot parse a value as a number",
        "check the numeric variables in {env} for empty values, units and quotation marks",
    ),
];
