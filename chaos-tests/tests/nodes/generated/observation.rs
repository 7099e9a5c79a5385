//! What the client and the target have seen of one exchange, in a form that is equal for equal behaviour.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Read as _,
};

use http::{HeaderMap, Response, StatusCode, request::Parts};

use super::{
    lab::App,
    target::{Received, Server, byte_range},
};

/// Headers that describe one connection or one moment, and those with which the test steers its targets.
const INCIDENTAL_HEADERS: [&str; 10] = [
    "connection",
    "content-length",
    "date",
    "host",
    "keep-alive",
    "transfer-encoding",
    "x-exchange",
    "x-request-id",
    "x-target-closes",
    "x-target-holds",
];

/// Values by name, such as `status`, `header etag`, `body`, `target sni` or `target cookie visit`.
pub(super) type Aspects = BTreeMap<String, String>;

#[derive(Clone)]
pub(super) struct Observation {
    pub aspects: Aspects,

    pub method: http::Method,
    /// Why there is no complete response.
    pub error: Option<String>,
    /// The requests that the targets got for this exchange, without those for mirrors and authorization.
    pub received: Vec<Received>,
}

pub(super) struct Difference {
    /// Says what differs, in the same words whenever it does.
    pub symptom: String,
    pub detail: String,
}

impl Observation {
    pub(super) fn new(
        app: &App,
        id: String,
        request: &Parts,
        response: anyhow::Result<Response<anyhow::Result<Vec<u8>>>>,
    ) -> Self {
        let is_own = |received: &Received| {
            received.header("x-exchange") == Some(&id)
                && !matches!(received.link.server, Server::Shadow | Server::Auth)
        };
        let mut this = Self {
            aspects: Aspects::new(),
            method: request.method.clone(),
            error: None,
            received: app.targets.received(is_own),
        };
        match response {
            Ok(response) => this.add_response(request, response),
            Err(error) => {
                this.add("status", "none");
                this.error = Some(format!("{error:#}"));
            }
        }
        if let Some(received) = this.received.last().cloned() {
            this.add_received(&received);
        }
        let main = [Server::Main, Server::Replica].map(|server| format!(":{}", app.targets.port(server)));
        for value in this.aspects.values_mut() {
            *value =
                value.replace("127.0.0.1", "localhost").replace(&main[0], ":MAIN").replace(&main[1], ":MAIN");
            *value = value
                .replace(&format!(":{}", app.targets.port(Server::Other)), ":OTHER")
                .replace(&app.name, "APP");
            if *value == app.address.port().to_string() || value.contains(&format!(":{}", app.address.port()))
            {
                *value = value.replace(&app.address.port().to_string(), "PORT");
            }
        }
        this
    }

    pub(super) fn get(&self, aspect: &str) -> Option<&str> {
        self.aspects.get(aspect).map(String::as_str)
    }

    pub(super) fn status(&self) -> &str {
        &self.aspects["status"]
    }

    /// Returns how this differs from `reference`, apart from the aspects in `varies`.
    pub(super) fn differences(&self, reference: &Self, varies: &BTreeSet<&str>) -> Vec<Difference> {
        let difference = |symptom: String, aspect: &str| {
            let errors = [&self.error, &reference.error].map(|error| error.as_deref().unwrap_or("no error"));
            Difference {
                symptom,
                detail: format!(
                    "{:?} instead of {:?} ({})",
                    self.get(aspect),
                    reference.get(aspect),
                    errors.join("; ")
                ),
            }
        };
        let (method, status) = (&self.method, self.status());
        if status != reference.status() {
            let aspect = if self.get("body") == reference.get("body") { "status" } else { "body" };
            return vec![difference(
                format!("status {status} instead of {} for {method}", reference.status()),
                aspect,
            )];
        }
        let are_both_forwarded = !self.received.is_empty() && !reference.received.is_empty();
        // The feature `templates` sets these headers by the media type.
        let has_type = |it: &Self| it.get("header content-type").is_some();
        // The cache knows the type of its 304, although it does not send it.
        let has_cache = |it: &Self| status == "304" && it.get("header cache-status").is_some();
        let follow_type =
            match has_type(self) == has_type(reference) && !has_cache(self) && !has_cache(reference) {
                true => &["header content-type"][..],
                false => &["header content-type", "header x-asked", "header x-rule"],
            };
        let is_compared = |aspect: &&String| {
            // A 206 and a 304 may have the headers of a 200 (RFC 9110 §15.3.7, §15.4.5).
            let is_optional = follow_type.contains(&aspect.as_str()) && ["206", "304"].contains(&status);
            let is_visible = are_both_forwarded || !aspect.starts_with("target ") || *aspect == "target pool";
            let is_match = |pattern: &&str| {
                pattern.strip_suffix('*').map_or(aspect == pattern, |start| aspect.starts_with(start))
            };
            is_visible && !is_optional && !varies.iter().any(is_match)
        };
        let aspects: BTreeSet<_> =
            self.aspects.keys().chain(reference.aspects.keys()).filter(is_compared).collect();
        let differing = aspects.into_iter().filter(|aspect| self.get(aspect) != reference.get(aspect));
        let state = |aspect: &str| match (self.get(aspect), reference.get(aspect)) {
            (None, _) => "missing",
            (_, None) => "added",
            (Some("incomplete"), _) | (_, Some("incomplete")) => "incomplete",
            (Some(_), Some(_)) => "changed",
        };
        differing
            .map(|aspect| {
                difference(format!("{aspect} {} in a {status} for {method}", state(aspect)), aspect)
            })
            .collect()
    }

    fn add(&mut self, aspect: &str, value: &str) {
        self.aspects
            .entry(aspect.to_owned())
            .and_modify(|known| *known += &format!(", {value}"))
            .or_insert_with(|| value.to_owned());
    }

    fn add_response(&mut self, request: &Parts, response: Response<anyhow::Result<Vec<u8>>>) {
        let (mut head, body) = response.into_parts();
        match body.and_then(|body| decode(&head.headers, body)) {
            Ok(mut body) => {
                // A server may ignore `Range` (RFC 9110 §14.2), and the client then takes its part.
                let range = request
                    .headers
                    .get("range")
                    .filter(|_| head.status == StatusCode::OK && request.method == "GET");
                if let Some(range) = range.filter(|_| head.headers.contains_key("etag")) {
                    let part = byte_range(range.to_str().unwrap(), body.len());
                    self.add(
                        "header content-range",
                        &format!("bytes {}-{}/{}", part.start, part.end - 1, body.len()),
                    );
                    (head.status, body) =
                        (StatusCode::PARTIAL_CONTENT, body.get(part).unwrap_or_default().to_vec());
                }
                let line = body.split(|byte| *byte == b'\n').next().unwrap_or_default();
                let (text, rest) = (String::from_utf8_lossy(line), &body[line.len()..]);
                self.add(
                    "body",
                    &format!("{text:.200} and {} bytes, {:08x}", rest.len(), crc32fast::hash(rest)),
                );
            }
            Err(error) => {
                self.add("body", "incomplete");
                self.error = Some(format!("{error:#}"));
            }
        }
        self.add("status", head.status.as_str());
        self.add_headers("", &head.headers);
    }

    fn add_received(&mut self, received: &Received) {
        let Received { link, head } = received;
        let pool = if link.server == Server::Replica { Server::Main } else { link.server };
        self.add("target pool", &format!("{pool:?}"));
        self.add(
            "target request",
            &format!("{} {}", head.method, head.uri.path_and_query().map_or("", |path| path.as_str())),
        );
        self.add("target host", received.host());
        if let Some((name, has_certificate)) = &link.tls {
            // The replica is listed by its address, and stands for the main target, which is listed by name.
            let default = if link.server == Server::Replica { "localhost" } else { "none" };
            self.add("target sni", name.as_deref().unwrap_or(default));
            self.add("target client certificate", &has_certificate.to_string());
        }
        link.proxy_header.as_ref().inspect(|header| self.add("target PROXY header", header));
        if !head.method.is_idempotent() {
            self.add("target attempts", &self.received.len().to_string());
        }
        self.add_headers("target ", &head.headers);
    }

    fn add_headers(&mut self, side: &str, headers: &HeaderMap) {
        for (name, value) in headers.iter().filter(|(name, _)| !INCIDENTAL_HEADERS.contains(&name.as_str())) {
            let value = String::from_utf8_lossy(value.as_bytes());
            let cookies: Vec<_> = match name.as_str() {
                "cookie" => value.split("; ").collect(),
                "set-cookie" => vec![&value],
                "vary" => {
                    value.split(',').for_each(|name| {
                        self.add(&format!("{side}header vary {}", name.trim().to_lowercase()), "")
                    });
                    continue;
                }
                // Compression weakens a tag.
                name => {
                    self.add(&format!("{side}header {name}"), value.trim_start_matches("W/"));
                    continue;
                }
            };
            for (name, value) in cookies.into_iter().filter_map(|cookie| cookie.split_once('=')) {
                let (value, attributes) = value.split_once("; ").unwrap_or((value, ""));
                self.add(&format!("{side}cookie {name}"), value);
                self.add(&format!("{side}cookie {name} attributes"), attributes);
            }
        }
    }
}

fn decode(headers: &HeaderMap, body: Vec<u8>) -> anyhow::Result<Vec<u8>> {
    let mut decoded = Vec::new();
    match headers.get("content-encoding").filter(|_| !body.is_empty()).map(|coding| coding.as_bytes()) {
        None => return Ok(body),
        Some(b"gzip") => flate2::read::GzDecoder::new(&body[..]).read_to_end(&mut decoded)?,
        Some(b"br") => brotli::Decompressor::new(&body[..], 1 << 16).read_to_end(&mut decoded)?,
        Some(_) => zstd::Decoder::new(&body[..])?.read_to_end(&mut decoded)?,
    };
    Ok(decoded)
}
