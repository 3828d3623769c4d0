//! The keys of mighty840/orca mean the same as their equivalents, or are refused with one.

use orca_config::toml;

use crate::{file, project};

const SERVICE: &str = "[[service]]\nname = \"mail\"\n";
const IMAGE: &str = "image = \"mail:1\"\n";

#[test]
fn a_service_key_has_the_effect_of_its_equivalent() {
    for (source, alternative, equivalent) in [
        ("module = \"./mail.wasm\"\n", "runtime = \"wasm\"", ""),
        (IMAGE, "runtime = \"container\"\ncmd = [\"serve\", \"-v\"]", "command = [\"serve\", \"-v\"]"),
        (IMAGE, "pull_policy = \"if-not-present\"\nrestart_policy = \"unless-stopped\"", "restart = \"always\""),
        (IMAGE, "restart_policy = \"on-failure\"", "restart = \"on-failure\""),
        (
            IMAGE,
            "port = 25\nhost_port = 2525\nextra_ports = [\"1143:143\", \"5353:53/udp\"]",
            "port = 25\nexpose = [\"2525:25/tcp\", \"1143:143/tcp\", \"5353:53/udp\"]",
        ),
        (
            IMAGE,
            "volume = { path = \"/spool\" }\n\
             mounts = [\"/srv/keys:/keys:ro\", \"/var/run/docker.sock:/var/run/docker.sock\"]",
            "docker_socket = \"/var/run/docker.sock\"\n\
             volume = [{ name = \"mail-data\", path = \"/spool\" }, \
             { host = \"/srv/keys\", path = \"/keys\", read_only = true }]",
        ),
        (
            IMAGE,
            "volume = { path = \"/spool\" }\nbackup = { enabled = true, pre_hook = \"flush >/spool/log\" }",
            "volume = { path = \"/spool\" }\nbackup = { before = [\"sh\", \"-c\", \"flush >/spool/log\"] }",
        ),
        (IMAGE, "resources.gpu = { vram_min = 8192 }", "resources.gpu = { vram_min = \"8Gi\" }"),
        ("build.repo = \"post/mail\"\n", "build.context = \".\"", ""),
        (
            "build.repo = \"post/mail\"\n",
            "build.context = \"apps/smtp\"\nbuild.dockerfile = \"apps/Dockerfile\"",
            "build.path = \"apps/smtp\"\nbuild.dockerfile = \"../Dockerfile\"",
        ),
    ] {
        let expected = project(&format!("{SERVICE}{source}{equivalent}")).unwrap();
        assert_eq!(project(&format!("{SERVICE}{source}{alternative}")), Ok(expected), "{alternative}");
    }
}

#[test]
fn a_cluster_key_has_the_effect_of_its_equivalent() {
    for (alternative, equivalent) in [
        (
            "ai = { provider = \"openai\", model = \"m\", api_key = \"${secrets.K}\" }",
            "ai = { endpoint = \"https://api.openai.com/v1\", model = \"m\", key = \"${secrets.K}\" }",
        ),
        (
            "ai = { provider = \"ollama\", model = \"m\", endpoint = \"http://10.0.0.9:11434/\" }",
            "ai = { model = \"m\", endpoint = \"http://10.0.0.9:11434/v1\" }",
        ),
        (
            "observability.alerts.webhook = \"https://a.test/1\"\n\
             ai.alerts = { enabled = true, channels.slack = \"https://a.test/2\" }",
            "notify = [{ webhook = \"https://a.test/1\" }, { webhook = \"https://a.test/2\" }]",
        ),
    ] {
        let expected = toml::settings(&file(equivalent)).unwrap();
        assert_eq!(toml::settings(&file(alternative)), Ok(expected), "{alternative}");
    }
}

#[test]
fn a_key_that_would_lose_its_meaning_is_refused_with_the_equivalent() {
    for (keys, hint) in [
        ("runtime = \"wasm\"", "`module`"),
        ("cmd = [\"a\"]\ncommand = [\"b\"]", "keep one"),
        ("host_port = 2525", "expose"),
        ("extra_ports = [\"127.0.0.1:2525:25\"]", "from ="),
        ("mounts = [\"/srv:/srv:rshared\"]", "[[service.volume]]"),
        ("restart_policy = \"sometimes\"", "on-failure:3"),
        ("network = \"office\"", "internal = true"),
        ("tls_cert = \"/etc/mail.pem\"", "tls = {"),
    ] {
        let problems = project(&format!("{SERVICE}{IMAGE}{keys}")).unwrap_err();
        assert!(problems[0].hint.as_ref().is_some_and(|text| text.contains(hint)), "{problems:?}");
    }

    for (keys, hint) in [
        ("[[node]]\naddress = \"10.0.0.9\"", "orca node add"),
        ("[[token]]\nname = \"ci\"", "orca token create"),
        ("[observability]\notlp_endpoint = \"https://a.test\"\nalerts.email = \"a@a.test\"", "[[notify]]"),
    ] {
        let problems = toml::settings(&file(keys)).unwrap_err();
        assert!(problems[0].hint.as_ref().is_some_and(|text| text.contains(hint)), "{problems:?}");
    }
}
