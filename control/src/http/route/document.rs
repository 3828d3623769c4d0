//! Generates the OpenAPI document from the route table.

use axum::Json;
use serde_json::Value;
use utoipa::openapi::path::{OperationBuilder, Parameter, ParameterBuilder, ParameterIn};
use utoipa::openapi::request_body::RequestBodyBuilder;
use utoipa::openapi::security::{
    ApiKey, ApiKeyValue, HttpAuthScheme, HttpBuilder, SecurityRequirement, SecurityScheme,
};
use utoipa::openapi::{
    ComponentsBuilder, Content, InfoBuilder, OpenApi, OpenApiBuilder, PathItem, PathsBuilder, Required, ResponseBuilder,
};

use super::{Route, routes, schema};

const DESCRIPTION: &str = "The cluster's HTTP API. It supports every CLI operation except running a command in a \
                           replica (`orca exec`), which needs a bidirectional stream. Errors are problem+json.";

const TOKEN: &str = "token";
const SIGNATURE: &str = "signature";

/// Serves the document.
pub async fn openapi() -> Json<Value> {
    Json(serde_json::to_value(document()).expect("a document of fixed form can be written"))
}

/// The OpenAPI document of [`routes`].
pub fn document() -> OpenApi {
    let info = InfoBuilder::new().title("Orca").version(env!("CARGO_PKG_VERSION")).description(Some(DESCRIPTION));
    let paths = routes().into_iter().fold(PathsBuilder::new(), |paths, route| {
        let path = route.path;
        paths.path(path, PathItem::new(route.method.clone(), operation(route)))
    });
    let bearer = SecurityScheme::Http(HttpBuilder::new().scheme(HttpAuthScheme::Bearer).build());
    let signature = SecurityScheme::ApiKey(ApiKey::Header(ApiKeyValue::new("X-Hub-Signature-256")));
    let components = ComponentsBuilder::new().security_scheme(TOKEN, bearer).security_scheme(SIGNATURE, signature);
    let components = schema::named().fold(components, |all, (name, schema)| all.schema(name, schema));
    OpenApiBuilder::new().info(info.build()).paths(paths).components(Some(components.build())).build()
}

fn operation(route: Route) -> utoipa::openapi::path::Operation {
    let in_path = route.path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
    let in_path = in_path.map(|name| parameter(name, in_path_is(name), ParameterIn::Path, None));
    let in_query = route.query.iter();
    let in_query = in_query.map(|(name, of, text)| parameter(name, of, ParameterIn::Query, Some(text)));
    let content = |of| Content::new(Some(schema::of_type(of)));
    let body = route.body.map(|description| {
        let body = RequestBodyBuilder::new().description(Some(description));
        route.sent.iter().fold(body, |body, (media, what)| body.content(*media, content(what))).build()
    });
    let done = ResponseBuilder::new().description("Success").content(route.answer.0, content(route.answer.1));
    let problem = ResponseBuilder::new().description("Error");
    let problem = problem.content("application/problem+json", content("Problem"));
    let scheme = if route.signed { SIGNATURE } else { TOKEN };
    let security = if route.open { vec![] } else { vec![SecurityRequirement::new(scheme, [] as [&str; 0])] };
    OperationBuilder::new()
        .summary(Some(route.summary))
        .parameters(Some(in_path.chain(in_query).collect::<Vec<_>>()))
        .request_body(body)
        .response("200", done.build())
        .response("default", problem.build())
        .securities(Some(security))
        .build()
}

/// The type of what stands in a path under this name.
fn in_path_is(name: &str) -> &'static str {
    match name {
        "project" | "service" => "Label",
        // Of secrets, the only ones that have but a name.
        "name" => "SecretVariable",
        "id" => "TokenId",
        "digest" => "Digest",
        "host" => "string",
        other => unreachable!("{{{other}}} is in no path"),
    }
}

fn parameter(name: &str, of: &str, place: ParameterIn, description: Option<&str>) -> Parameter {
    let required = if matches!(place, ParameterIn::Path) { Required::True } else { Required::False };
    ParameterBuilder::new()
        .name(name)
        .parameter_in(place)
        .required(required)
        .description(description)
        .schema(Some(schema::of_type(of)))
        .build()
}
