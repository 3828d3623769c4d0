//! `[ai]` in cluster.toml.

use orca_model::spec::ai::Ai;
use orca_model::template::Template;

use super::table::Table;

pub(super) fn read(root: &mut Table<'_>) -> Option<Ai> {
    root.table("ai", |ai| {
        let endpoint = ai.string("endpoint");
        let model = ai.string("model");

        let key = ai.get("key").and_then(|item| {
            let key = item.parse(str::parse::<Template>, Some(Ai::KEY_HINT))?;
            if key.as_secret().is_none() {
                item.report_invalid(Ai::NOT_A_SECRET_REFERENCE, Some(Ai::KEY_HINT));
            }
            Some(key)
        });

        let headers = ai.table("headers", |headers| {
            let entries = headers.entries().into_iter();
            entries
                .filter_map(|(name, item)| Some((name.to_owned(), item.parse(str::parse::<Template>, None)?)))
                .collect()
        });
        let timeout = ai.seconds("timeout_secs");
        let context_tokens = ai.get("context_tokens").and_then(|item| item.count());

        if let Some(item) = ai.get("auto_remediate")
            && item.table().is_some()
        {
            ai.table("auto_remediate", |remediate| {
                remediate.flag("enabled");
            });
            item.report_unsupported_key("`auto_remediate`", "remove it: the model has read-only access");
        }

        if !ai.is_present() {
            return None;
        }
        if endpoint.is_none() {
            ai.report_missing("endpoint", "[ai] needs an `endpoint`", Ai::ENDPOINT_HINT);
        }
        if model.is_none() {
            ai.report_missing("model", "[ai] needs a `model`", Ai::MODEL_HINT);
        }

        Some(Ai { endpoint: endpoint?.to_owned(), model: model?.to_owned(), key, headers, timeout, context_tokens })
    })
}
