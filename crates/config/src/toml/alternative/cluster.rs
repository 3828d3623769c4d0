//! Rewrites the keys of cluster.toml.

use ::toml::de::DeTable;

use crate::toml::tree::{Value, append, get_string, get_table, new_string, new_table, remove_if_empty, rename, set};

/// The providers that have an OpenAI-compatible API below `/v1`, each with its default server.
const PROVIDERS: [(&str, Option<&str>); 4] = [
    ("anthropic", Some("https://api.anthropic.com")),
    ("litellm", None),
    ("ollama", Some("http://localhost:11434")),
    ("openai", Some("https://api.openai.com")),
];

pub fn translate(root: &mut DeTable<'_>) {
    let mut webhooks = Vec::new();

    if let Some(observability) = get_table(root, "observability").filter(|table| table.contains_key("alerts")) {
        webhooks.extend(take_webhooks(observability, "alerts"));
        remove_if_empty(root, "observability");
    }

    if let Some(ai) = get_table(root, "ai") {
        rename(ai, "api_key", "key");
        translate_provider(ai);
    }
    if let Some(ai) = get_table(root, "ai").filter(|ai| ai.contains_key("alerts")) {
        webhooks.extend(take_monitor_webhooks(ai));
        remove_if_empty(root, "ai");
    }

    for webhook in webhooks {
        append(root, "notify", new_table(webhook.span(), [("webhook", webhook)]));
    }
}

/// With a provider, `endpoint` is the address of the server, without the path of the API.
fn translate_provider(ai: &mut DeTable<'_>) {
    let Some(provider) = get_string(ai, "provider") else { return };
    let Some((_, default_server)) = PROVIDERS.into_iter().find(|(name, _)| provider.get_ref() == name) else { return };
    ai.remove("provider");

    if let Some(endpoint) = get_string(ai, "endpoint") {
        let server = endpoint.get_ref().trim_end_matches('/').trim_end_matches("/v1");
        set(ai, "endpoint", new_string(endpoint.span(), format!("{server}/v1")));
    } else if let Some(server) = default_server.filter(|_| !ai.contains_key("endpoint")) {
        set(ai, "endpoint", new_string(provider.span(), format!("{server}/v1")));
    }
}

/// The monitor always runs, and sends its findings to the notification channels.
fn take_monitor_webhooks<'i>(ai: &mut DeTable<'i>) -> Vec<Value<'i>> {
    let Some(alerts) = get_table(ai, "alerts") else { return Vec::new() };
    if alerts.get("enabled").is_some_and(|enabled| enabled.get_ref().as_bool() == Some(true)) {
        alerts.remove("enabled");
    }

    let webhooks = take_webhooks(alerts, "channels");
    remove_if_empty(ai, "alerts");
    webhooks
}

fn take_webhooks<'i>(parent: &mut DeTable<'i>, key: &str) -> Vec<Value<'i>> {
    let Some(channels) = get_table(parent, key) else { return Vec::new() };
    let webhooks = ["webhook", "slack"].into_iter().filter_map(|name| channels.remove(name)).collect();
    remove_if_empty(parent, key);
    webhooks
}
