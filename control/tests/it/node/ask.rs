//! Tests of `orca ask`: answers without a model, the data that a model receives, and the behavior when it is
//! unreachable.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use orca_model::collections::SortedMap;
use orca_model::event::Event;
use orca_model::id::Label;
use orca_model::spec::Settings;
use orca_model::spec::ai::Ai;
use orca_model::state::Role;
use orca_wire::message::client::{
    Ask, AskResponse, Conversation, EventsQuery, Generate, Generated, Request, Response, SetSecret,
};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::node::support::{Client, LEAKED_SECRET, Node, http, web_service_file};

/// Responds to successive requests with these texts, repeating the last, and records the requests.
struct ModelServer {
    url: String,
    requests: Arc<Mutex<Vec<String>>>,
}

impl ModelServer {
    async fn start(status: u16, texts: &[&str]) -> ModelServer {
        ModelServer::start_with_statuses(vec![status], texts).await
    }

    /// The last status is repeated, too. Every response requests an immediate retry.
    async fn start_with_statuses(statuses: Vec<u16>, texts: &[&str]) -> ModelServer {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/v1", listener.local_addr().unwrap());
        let requests = Arc::<Mutex<Vec<String>>>::default();
        let texts: Vec<String> = texts.iter().map(|text| (*text).to_owned()).collect();

        let recorded = Arc::clone(&requests);
        tokio::spawn(async move {
            while let Ok((mut socket, _)) = listener.accept().await {
                while let Some(request) = read_request(&mut socket).await {
                    let index = recorded.lock().unwrap().len().min(texts.len() - 1);
                    let status = statuses[recorded.lock().unwrap().len().min(statuses.len() - 1)];
                    recorded.lock().unwrap().push(request);
                    let body = json!({ "choices": [{ "message": { "role": "assistant", "content": texts[index] } }] });
                    let body = body.to_string();
                    let head =
                        format!("HTTP/1.1 {status} X\r\nretry-after: 0\r\ncontent-length: {}\r\n\r\n", body.len());
                    if socket.write_all((head + &body).as_bytes()).await.is_err() {
                        break;
                    }
                }
            }
        });
        ModelServer { url, requests }
    }

    fn requests(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }
}

/// Reads one request, including its head. `None` if the client has disconnected.
async fn read_request(socket: &mut TcpStream) -> Option<String> {
    let mut bytes = Vec::new();
    loop {
        let mut part = [0; 8192];
        let count = socket.read(&mut part).await.ok().filter(|count| *count > 0)?;
        bytes.extend_from_slice(&part[..count]);
        let text = String::from_utf8_lossy(&bytes).into_owned();
        if let Some((head, body)) = text.split_once("\r\n\r\n") {
            let length =
                head.lines().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
            if body.len() >= length.unwrap_or(0) {
                return Some(text);
            }
        }
    }
}

async fn set_model(admin: &Client, url: &str) {
    set_model_with_options(admin, url, Ai::default()).await;
}

async fn set_model_with_options(admin: &Client, url: &str, options: Ai) {
    let secret = |name: &str, value: &str| SetSecret { name: name.parse().unwrap(), value: value.to_owned() };
    let secrets = vec![secret("AI_KEY", "sk-loopback-1"), secret("shop/DB_PASSWORD", LEAKED_SECRET)];
    assert!(matches!(admin.request(Request::SetSecrets { secrets, only_new: false }).await, Response::Done { .. }));
    let key = Some("${secrets.AI_KEY}".parse().unwrap());
    let ai = Ai { endpoint: url.to_owned(), model: "small".to_owned(), key, ..options };
    let settings = Settings { ai: Some(ai), ..Settings::default() };
    assert!(matches!(admin.request(Request::SetSettings(settings)).await, Response::Done { .. }));
}

async fn ask(client: &Client, ask: Ask) -> AskResponse {
    match client.request(Request::Ask(Box::new(ask))).await {
        Response::AskResponse(response) => *response,
        other => panic!("{other:?}"),
    }
}

fn question(text: &str) -> Ask {
    Ask { question: text.to_owned(), ..Ask::default() }
}

const LEAKY_SERVICE_FILE: &str = "[[service]]\nname = \"leaky\"\nimage = \"leaky:1\"\nport = 80\n[service.env]\nPLAIN = \"ENV-CANARY\"\n\
                     PASSWORD = \"${secrets.DB_PASSWORD}\"\n";

#[tokio::test]
async fn a_question_needs_no_model_and_reveals_only_the_callers_projects() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let admin = node.admin().await;

    admin.deploy(&web_service_file("web:1")).await;
    node.wait_settled("shop/web").await;
    admin.request(Request::Stop { service: "shop/web".parse().unwrap() }).await;

    let response = ask(&admin, question("why is web down?")).await;
    let first = &response.answer.causes[0];
    assert!(first.text.contains("stopped") && first.fix.as_ref().unwrap().contains("orca start shop/web"), "{first:?}");
    assert!(response.answer.evidence.iter().any(|evidence| evidence.text.contains("stopped")), "{response:?}");
    assert!(response.explanation.is_none() && response.model_error.is_none());

    let over_http =
        http(&node, Some(&node.token()), "POST", "/api/v1/ask", "{\"question\":\"why is web down?\"}").await;
    assert_eq!(over_http.status, 200, "{}", over_http.body);
    assert_eq!(over_http.json()["answer"]["causes"][0]["text"], Value::from(first.text.clone()));

    let (outsider, _) = node.create_user(Role::Viewer, Some("blog")).await;
    // The same response as for a service that does not exist.
    let [hidden, absent] =
        [ask(&outsider, question("why is shop/web down?")), ask(&outsider, question("why is shop/foo down?"))];
    let causes = |response: AskResponse| serde_json::to_value(&response.answer.causes).unwrap().to_string();
    assert_eq!(causes(hidden.await), causes(absent.await).replace("foo", "web"));
    node.stop().await;
}

#[tokio::test]
async fn a_model_is_shown_the_evidence_and_no_secret() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let admin = node.admin().await;

    let server = ModelServer::start(200, &["The login is refused [1]. It was the moon.", "Restart it [1]."]).await;
    set_model(&admin, &server.url).await;
    admin.deploy(LEAKY_SERVICE_FILE).await;
    node.wait_settled("shop/leaky").await;

    let text = format!("why can leaky not log in with {LEAKED_SECRET}?");
    let response = ask(&admin, question(&text)).await;
    let evidence = &response.answer.evidence;
    assert!(evidence.iter().any(|evidence| evidence.text.contains("authentication failed")), "{response:?}");

    let status = admin.request(Request::Status { service: None }).await;
    let shown = format!("{status:?} {:?}", response.answer);
    assert!(format!("{status:?}").contains("with [hidden]") && !shown.contains(LEAKED_SECRET), "{shown}");

    let explanation = response.explanation.expect("the model answered");
    let claims: Vec<(&str, bool)> =
        explanation.claims.iter().map(|claim| (claim.text.as_str(), claim.is_unsupported)).collect();
    assert_eq!(claims, [("The login is refused.", false), ("It was the moon.", true)]);

    let conversation =
        Conversation { answer: response.answer, turns: vec![(text, "The login is refused.".to_owned())] };
    let follow_up = ask(&admin, Ask { conversation: Some(conversation), ..question("and now?") }).await;
    assert_eq!(follow_up.explanation.unwrap().claims[0].text, "Restart it.");

    let requests = server.requests();
    assert_eq!(requests.len(), 2);

    for request in &requests {
        assert!(request.contains("POST /v1/chat/completions") && request.contains("Bearer sk-loopback-1"), "{request}");
        assert!(request.contains("authentication failed") && request.contains("[secret DB_PASSWORD]"), "{request}");
        assert!(!request.contains(LEAKED_SECRET) && !request.contains("ENV-CANARY"), "{request}");
    }
    assert!(requests[1].contains("The login is refused."), "the follow-up includes the earlier reply");

    let without_model = ask(&admin, Ask { without_model: true, ..question("leaky") }).await;
    assert!(without_model.explanation.is_none() && server.requests().len() == 2);
    node.stop().await;
}

#[tokio::test]
async fn an_unavailable_model_falls_back_to_the_built_in_diagnosis_with_the_reason() {
    let node = Node::bootstrap().await;
    let admin = node.admin().await;

    // The port is reserved but has no listener.
    let bound = TcpSocket::new_v4().unwrap();
    bound.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let port = bound.local_addr().unwrap().port();
    set_model(&admin, &format!("http://127.0.0.1:{port}/v1")).await;
    let response = ask(&admin, question("")).await;
    assert!(response.explanation.is_none() && !response.answer.summary.is_empty());
    assert!(response.model_error.as_ref().unwrap().contains("cannot be reached"), "{response:?}");

    let unauthorized_server = ModelServer::start(401, &["no"]).await;
    set_model(&admin, &unauthorized_server.url).await;
    let response = ask(&admin, question("")).await;
    assert!(response.model_error.as_ref().unwrap().contains("401"), "{response:?}");
    node.stop().await;
}

#[tokio::test]
async fn a_busy_model_is_retried_with_the_configured_headers_until_the_timeout() {
    let node = Node::bootstrap().await;
    let admin = node.admin().await;

    let server = ModelServer::start_with_statuses(vec![429, 529, 200], &["Nothing is wrong."]).await;
    let headers = SortedMap::from([("X-Workspace".to_owned(), "w-${secrets.AI_KEY}".parse().unwrap())]);
    set_model_with_options(&admin, &server.url, Ai { headers, ..Ai::default() }).await;
    let response = ask(&admin, question("")).await;
    assert!(response.explanation.is_some(), "{response:?}");

    let requests = server.requests();
    assert_eq!(requests.len(), 3);
    assert!(requests[2].contains("x-workspace: w-sk-loopback-1\r\n") && requests[2].contains("user-agent: orca/"));

    let idle_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/v1", idle_listener.local_addr().unwrap());
    set_model_with_options(&admin, &url, Ai { timeout: Some(Duration::from_secs(1)), ..Ai::default() }).await;
    let response = ask(&admin, question("")).await;
    assert!(response.model_error.as_ref().unwrap().contains("within 1 s; raise `timeout_secs`"), "{response:?}");
    node.stop().await;
}

#[tokio::test]
async fn a_model_corrects_its_file_until_the_parser_accepts_it() {
    async fn generate(admin: &Client) -> Generated {
        let project = Label::new("shop").unwrap();
        match admin
            .request(Request::Generate(Generate { description: "redis".to_owned(), project, without_model: false }))
            .await
        {
            Response::Generated(generated) => generated,
            other => panic!("{other:?}"),
        }
    }
    let node = Node::bootstrap().await;
    let admin = node.admin().await;
    let wrong = "```toml\n[[service]]\nname = \"cache\"\nimage = \"redis:8\"\nprot = 6379\n```";
    let server = ModelServer::start(200, &[wrong, &wrong.replace("prot", "port")]).await;
    set_model(&admin, &server.url).await;
    let generated = generate(&admin).await;
    assert!(generated.model.is_some() && generated.file.contains("port = 6379"), "{generated:?}");
    assert!(server.requests()[1].contains("unknown key `prot`"), "{:?}", server.requests()[1]);

    let always_wrong = ModelServer::start(200, &[wrong]).await;
    set_model(&admin, &always_wrong.url).await;
    let generated = generate(&admin).await;
    assert_eq!((generated.model.as_deref(), always_wrong.requests().len()), (None, 3));
    assert!(generated.model_error.as_ref().unwrap().contains("refused 3 times"), "{generated:?}");
    assert!(generated.file.contains("redis:7"), "the file comes from a template");
    node.stop().await;
}

#[tokio::test]
async fn a_project_token_learns_nothing_about_an_earlier_project_with_its_name() {
    let node = Node::bootstrap().await;
    let _agent = node.agent().await;
    let admin = node.admin().await;
    admin.deploy(&web_service_file("web:1").replace("\"web\"", "\"payroll\"")).await;
    admin.request(Request::Remove { service: "shop/payroll".parse().unwrap(), volumes: false }).await;
    node.wait_until("the removal", |state| state.services.is_empty()).await;
    admin.deploy(&web_service_file("web:1")).await;
    node.wait_settled("shop/web").await;
    let (limited, _) = node.create_user(Role::Viewer, Some("shop")).await;

    for (client, is_visible) in [(&admin, true), (&limited, false)] {
        let query = EventsQuery { service: None, project: None, since: None, last: None, follow: false };
        let mut events = client.open(Request::Events(query)).await;
        let mut services = Vec::new();
        while let Some(event) = events.next::<Event>().await.unwrap() {
            services.extend(event.service.map(|service| service.to_string()));
        }
        assert!(services.contains(&"shop/web".to_owned()), "{services:?}");
        assert_eq!(services.contains(&"shop/payroll".to_owned()), is_visible, "{services:?}");

        let response = ask(client, Ask { without_model: true, ..question("who removed a service?") }).await;
        assert_eq!(format!("{response:?}").contains("payroll"), is_visible, "{response:?}");
    }
    node.stop().await;
}
