//! Tests secrets that are used as header values, and configured file paths that are not regular files.

use std::{net::SocketAddr, process::Command};

use flotilla_proxy::{
    App,
    config_files::MemoryDirectory,
    model::{Action, FieldMatch, Protocol::Http, RespondConfig, RouteSettings},
};
use flotilla_spec::{Basic, Jwt, ValueMatch};

use crate::support::*;

/// Returns a test app that sets request and response headers to the value of the secret that `reference` names. If a
/// request's `x-key` header equals the secret, the proxy responds without forwarding it, and puts the secret in a
/// response header.
fn app_with(reference: &str, targets: &[SocketAddr]) -> (App, SocketAddr) {
    let header = |name: &str| vec![(name.to_owned(), reference.to_owned())];
    let route = |name| RouteSettings::hosts(name, Vec::<String>::new(), "default");
    let (mut matched, mut forwarded) = (route("matched"), route("forwarded"));
    matched.headers =
        vec![FieldMatch { name: "x-key".to_owned(), value: ValueMatch::Exact(reference.to_owned()) }];
    matched.action =
        Action::Respond(RespondConfig { status: 202, headers: header("x-fixed"), body: String::new() });
    forwarded.request_headers.set = header("authorization");
    forwarded.request_headers.add = vec![("x-method".to_owned(), "{method}".to_owned())];
    forwarded.response_headers.add = header("x-added");
    let (config, address) = app(Http, targets);
    (App { routes: vec![matched, forwarded], ..config }, address)
}

#[tokio::test]
async fn a_header_value_tracks_its_secret_on_an_open_connection() {
    let origin = Origin::new(|mut stream| {
        Box::pin(async move {
            while let Ok(request) = read_head(&mut stream).await {
                let response =
                    format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{request}", request.len());
                send(&mut stream, response).await;
            }
        })
    })
    .await;
    let secrets = MemoryDirectory::create("secret:follows").unwrap();
    let reference = secrets.write("api", b"first".into()).display().to_string();
    let (proxy, (config, address)) = (proxy(), app_with(&reference, &[origin.address]));
    serve(&proxy, &config).await;
    let mut client = connect(address).await;
    // If the content is not a valid header value, the last valid value stays in use.
    for (content, value) in
        [("Bearer a\n", "Bearer a"), ("{host}", "{host}"), ("a\r\nx-injected: 1", "{host}")]
    {
        secrets.write("api", content.into());
        let mut request = async |key: &str| {
            send(
                &mut client,
                format!("GET / HTTP/1.1\r\nhost: a\r\nauthorization: own\r\nx-key: {key}\r\n\r\n"),
            )
            .await;
            read_response(&mut client).await
        };
        let (head, forwarded) = request(&reference).await;
        assert_eq!(
            (header_value(&forwarded, "authorization"), header_value(&head, "x-added")),
            (Some(value), Some(value))
        );
        assert!(!forwarded.contains(": own"), "{forwarded}");
        let (head, _) = request(value).await;
        assert_eq!((status(&head), header_value(&head, "x-fixed")), (202, Some(value)));
    }
}

#[tokio::test]
async fn a_missing_or_invalid_secret_is_rejected_without_leaking_its_content() {
    let secrets = MemoryDirectory::create("secret:rejects").unwrap();
    let file = secrets.write("lines", b"MARKER\nMARKER".into());
    let proxy = proxy();
    for (name, expected) in
        [("lines", "secret `lines` is not one line"), ("none", "there is no secret `none`")]
    {
        let (config, _) = app_with(&format!("secret:rejects/{name}"), &[free_addr()]);
        assert_eq!(flotilla_proxy::file_validation::validate_file(&config, &file).is_err(), name == "lines");
        let error = proxy.prepare(config).await.unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains("MARKER"), "{error}");
    }
}

#[tokio::test]
async fn a_pipe_or_a_device_in_place_of_a_file_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let pipe = directory.path().join("pipe");
    assert!(Command::new("mkfifo").arg(&pipe).status().unwrap().success());
    let proxy = proxy();
    for path in [pipe, "/dev/zero".into()] {
        let (mut passwords, mut keys) = (app(Http, &[free_addr()]).0, app(Http, &[free_addr()]).0);
        keys.access.spec.jwt = Some(Jwt { jwks: path.display().to_string(), ..Jwt::default() });
        passwords.access.files.passwords = Some(path);
        passwords.access.spec.basic = Some(Basic::default());
        for config in [passwords, keys] {
            let error = proxy.prepare(config).await.unwrap_err().to_string();
            assert!(error.contains("not a regular file"), "{error}");
        }
    }
}

#[tokio::test]
async fn a_secret_that_a_library_user_has_not_provided_fails_the_app() {
    let text = "[[app]]\nname = 'web'\nlisten = ['http:1']\ntargets = ['127.0.0.1:2']
        route = [{ match.headers.x-key = 'secret:token' }, { respond.status = 403 }]";
    let spec = flotilla_spec::parse(text, flotilla_spec::Format::Toml).unwrap().remove(0);
    let app = flotilla_proxy::App::from_spec(&spec, 1, &flotilla_proxy::NodeSettings::default());
    let error = proxy().compile_app(app).err().unwrap().to_string();
    assert!(error.contains("there is no secret `token`"), "{error}");
}
