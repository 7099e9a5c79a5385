//! A proxy with one filter, between a client and targets, and what everybody there saw.

use std::{convert::Infallible, fmt::Write as _, fs, net::SocketAddr, path::Path, time::Duration};

use bytes::Bytes;
use flotilla_chaos_tests::{filters, peers, poll::eventually, process::SOON};
use futures_util::stream;
use http::Request;
use http_body_util::{BodyExt as _, Empty, StreamBody, combinators::BoxBody};
use hyper::{body::Frame, client::conn::http1};
use hyper_util::rt::TokioIo;
use tokio::{net::TcpStream, task::JoinSet};

use super::{
    calls,
    proxy::{Place, Program, Proxy},
    targets::{self, Seen},
};

/// A request, as the client sends it.
#[derive(Clone)]
pub(crate) struct Ask {
    method: &'static str,
    path: &'static str,
    fields: Vec<(&'static str, &'static str)>,
    pieces: Vec<&'static str>,
}

pub(crate) fn get(path: &'static str) -> Ask {
    Ask { method: "GET", path, fields: Vec::new(), pieces: Vec::new() }
}

/// The body is sent in these pieces; its length is announced only if there is one.
pub(crate) fn post(path: &'static str, pieces: &[&'static str]) -> Ask {
    Ask { method: "POST", pieces: pieces.to_vec(), ..get(path) }
}

impl Ask {
    pub(crate) fn with(mut self, fields: &[(&'static str, &'static str)]) -> Ask {
        self.fields.extend(fields);
        self
    }
}

pub(crate) struct Stage {
    proxy: Proxy,
    place: Place,
    seen: Seen,
    transcript: String,
    _targets: JoinSet<()>,
}

/// Plays a scene in Envoy, and here. What is seen must be what `testdata/filters` has; Envoy writes it with `UPDATE=1`.
/// The filters are given by the names of their modules, with their settings.
pub(crate) async fn plays(name: &str, filters: &[(&str, &str)], scene: impl AsyncFn(&mut Stage)) {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("testdata/filters/{name}.txt"));
    for program in [Program::Envoy, Program::Flotilla] {
        if program == Program::Envoy && peers::program("envoy").is_none() {
            continue;
        }
        let Some(mut stage) = Stage::of(program, filters).await else { return };
        scene(&mut stage).await;
        let transcript = stage.transcript();
        if program == Program::Envoy && std::env::var_os("UPDATE").is_some() {
            fs::write(&file, &transcript).unwrap();
        }
        let expected = fs::read_to_string(&file).unwrap_or_default();
        assert!(transcript == expected, "{program:?} did\n{transcript}\nand should have done\n{expected}");
    }
}

/// What `flotilla proxy` says when it does not serve with these filters. `None`: they cannot be built here.
pub(crate) async fn refusal(filters: &[(&str, &str)]) -> Option<String> {
    let place = Place::new();
    let proxy = Proxy::start(Program::Flotilla, &place, filters::modules()?, filters);
    let ended = eventually("the proxy ends", SOON, async || proxy.goes_on().err().ok_or("it goes on"));
    Some(ended.await)
}

impl Stage {
    /// `None`: the filters cannot be built here.
    pub(crate) async fn of(program: Program, filters: &[(&str, &str)]) -> Option<Stage> {
        let modules = filters::modules()?;
        let place = Place::new();
        let (seen, mut tasks) = (Seen::default(), JoinSet::new());
        for (name, address) in place.targets() {
            // One is there for nobody to listen at.
            if name != "gone" {
                targets::serve(&mut tasks, name, address, seen.clone()).await;
            }
        }
        let proxy = Proxy::start(program, &place, modules, filters);
        eventually("the proxy accepts connections", SOON, async || {
            proxy.goes_on()?;
            TcpStream::connect(place.front()).await.map_err(|err| err.to_string())
        })
        .await;
        Some(Stage { proxy, place, seen, transcript: String::new(), _targets: tasks })
    }

    /// Sends a request, and writes down what targets and the client saw.
    pub(crate) async fn sees(&mut self, ask: Ask) {
        let Ask { method, path, fields, pieces } = &ask;
        let fields = fields.iter().map(|(name, value)| format!("{name}: {value}\n"));
        let mut asked = format!("{method} {path}\n{}", fields.collect::<String>());
        if !pieces.is_empty() {
            writeln!(asked, "\n{}", pieces.join("|")).unwrap();
        }
        let answer = send(self.place.front(), &ask).await.map(|answer| answer.text());
        self.note(&asked, &answer.unwrap_or_else(|_| "(cut off)\n".to_owned()));
    }

    /// Calls a method of gRPC, and writes down what was seen.
    pub(crate) async fn calls(&mut self, method: &str) {
        let answer = calls::call(self.place.front(), method).await;
        self.note(&format!("call {method}\n"), &answer);
    }

    /// Sends a request and returns the status of its answer.
    pub(crate) async fn status(&self, ask: Ask) -> u16 {
        send(self.place.front(), &ask).await.unwrap().status
    }

    /// Sends a request until it is answered with this status. None of that is written down.
    pub(crate) async fn until(&mut self, within: Duration, ask: Ask, status: u16) {
        eventually(&format!("{status}"), within, async || match send(self.place.front(), &ask).await {
            Ok(answer) if answer.status == status => Ok(()),
            Ok(answer) => Err(answer.text()),
            Err(error) => Err(error.to_string()),
        })
        .await;
        self.seen.take();
    }

    /// Sends a request until this is its answer.
    pub(crate) async fn until_body(&mut self, within: Duration, ask: Ask, body: &str) {
        eventually(body, within, async || match send(self.place.front(), &ask).await {
            Ok(answer) if answer.body == body => Ok(()),
            Ok(answer) => Err(answer.text()),
            Err(error) => Err(error.to_string()),
        })
        .await;
    }

    /// Waits until the filter has logged this, and writes down all that it has.
    pub(crate) async fn says(&mut self, last: &str) {
        let said = eventually(last, SOON, async || {
            let said = self.proxy.said();
            if said.ends_with(&format!("{last}\n")) { Ok(said) } else { Err(said) }
        })
        .await;
        write!(self.transcript, "# the log\n{said}").unwrap();
    }

    fn note(&mut self, asked: &str, answer: &str) {
        for (mark, text) in [("> ", asked), ("    ", &*self.seen.take()), ("< ", answer)] {
            for line in text.lines() {
                writeln!(self.transcript, "{}", format!("{mark}{line}").trim_end()).unwrap();
            }
        }
        self.transcript.push('\n');
    }

    fn transcript(&self) -> String {
        self.place.without_addresses(&self.transcript)
    }
}

struct Answer {
    status: u16,
    fields: String,
    body: String,
}

impl Answer {
    fn text(self) -> String {
        let Answer { status, fields, body } = self;
        let is_long = body.len() > 10_000;
        let body = if is_long { format!("({} bytes)", body.len()) } else { body };
        format!("{status}\n{fields}\n{body}")
    }
}

async fn send(address: SocketAddr, ask: &Ask) -> hyper::Result<Answer> {
    let stream = TcpStream::connect(address).await.unwrap();
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let mut driver = JoinSet::new();
    driver.spawn(connection);
    let mut request = Request::builder().method(ask.method).uri(ask.path).header("host", "web.test");
    for (name, value) in &ask.fields {
        request = request.header(*name, *value);
    }
    if let [whole] = ask.pieces[..] {
        request = request.header("content-length", whole.len());
    }
    let pieces =
        ask.pieces.clone().into_iter().map(|piece| Ok(Frame::data(Bytes::from_static(piece.as_bytes()))));
    let body: BoxBody<Bytes, Infallible> = match ask.pieces.is_empty() {
        true => Empty::new().boxed(),
        false => StreamBody::new(stream::iter(pieces)).boxed(),
    };
    let request = request.body(body).unwrap();
    let (head, body) = sender.send_request(request).await?.into_parts();
    let body = body.collect().await?.to_bytes();
    Ok(Answer {
        status: head.status.as_u16(),
        fields: targets::lines(&head.headers),
        body: String::from_utf8_lossy(&body).into_owned(),
    })
}
