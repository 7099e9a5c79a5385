//! Reads the distinct safe requests of an access log or a list of URLs.

use std::{
    collections::HashSet,
    fs::File,
    io::{self, BufRead, BufReader, Cursor},
    path::Path,
};

use hyper::{
    Method,
    http::uri::{Authority, PathAndQuery},
};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

use super::address::{Address, Scheme, parse_authority};
use crate::exit::Failure;

/// Characters that browsers encode before they send a URL.
const UNSENDABLE: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'`');

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Request {
    pub(super) method: Method,
    /// `None` if the line has only a path.
    pub(super) scheme: Option<Scheme>,
    pub(super) host: Authority,
    pub(super) target: PathAndQuery,
}

#[derive(Debug, Default)]
pub(super) struct Input {
    pub(super) requests: Vec<Request>,
    pub(super) skipped: Skipped,
    /// Whether more distinct requests follow than the limit allows.
    pub(super) is_truncated: bool,
}

/// The number of lines that were not used, by reason.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Skipped {
    pub(super) unsafe_method: usize,
    pub(super) repeated: usize,
    pub(super) unreadable: usize,
}

impl Request {
    /// Parses a line of a list, which is `[METHOD] URL` or `[METHOD] PATH`, or else a line of a log.
    pub(super) fn parse(line: &str, default_host: &Authority) -> Option<Self> {
        let unescaped;
        let (method, url) = match line.split_whitespace().collect::<Vec<_>>()[..] {
            [url] if !url.starts_with('{') => ("GET", url),
            [method, url] if is_method(method) => (method, url),
            _ => {
                let (method, url) = request_line(line)?;
                unescaped = with_percent_escapes(url);
                (method, unescaped.as_str())
            }
        };
        let (scheme, host, target) = match Scheme::split(url) {
            Some((scheme, rest)) => {
                let (host, target) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
                (Some(scheme), parse_authority(host).ok()?, target)
            }
            None if url.starts_with('/') => (None, default_host.clone(), url),
            None => return None,
        };
        let target = utf8_percent_encode(target, UNSENDABLE).to_string();
        let target = if target.starts_with('/') { target } else { format!("/{target}") };
        Some(Self { method: method.parse().ok()?, scheme, host, target: target.parse().ok()? })
    }

    pub(super) fn url(&self, proxy: &Address) -> String {
        format!("{}://{}{}", proxy.scheme_for(self).name(), self.host, self.target)
    }

    pub(super) fn describe(&self, proxy: &Address) -> String {
        format!("{} {}", self.method, self.url(proxy))
    }
}

pub(super) fn read(path: &Path, default_host: &Authority, limit: usize) -> Result<Input, Failure> {
    let is_stdin = path == Path::new("-");
    let name = if is_stdin { "stdin".to_owned() } else { path.display().to_string() };
    let input = match is_stdin {
        true => collect(&mut io::stdin().lock(), default_host, limit),
        false => File::open(path).and_then(|file| collect(&mut BufReader::new(file), default_host, limit)),
    }
    .map_err(|error| Failure::usage(format!("failed to read {name}: {error}")))?;
    if input.requests.is_empty() {
        return Err(Failure::usage(format!("{name} has no GET, HEAD or OPTIONS request"))
            .help("each line must be a URL, a path, or a log line with a quoted `\"GET /path HTTP/1.1\"`")
            .help("pipe a compressed log through `zcat`, and read it as `-`"));
    }
    Ok(input)
}

/// Reads line by line, because a log may be larger than the memory.
fn collect(reader: &mut dyn BufRead, default_host: &Authority, limit: usize) -> io::Result<Input> {
    // PowerShell saves a list in UTF-16.
    if matches!(reader.fill_buf()?, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) {
        let mut bytes = Vec::new();
        reader.read_to_end(&mut bytes)?;
        let text = flotilla_spec::decode_text(&bytes).map_err(|error| io::Error::other(error.message))?;
        return collect(&mut Cursor::new(text.as_bytes()), default_host, limit);
    }
    let (mut input, mut known) = (Input::default(), HashSet::new());
    for line in reader.split(b'\n') {
        let line = line?;
        let line = String::from_utf8_lossy(&line);
        let line = line.trim_start_matches('\u{feff}').trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        match Request::parse(line, default_host) {
            None => input.skipped.unreadable += 1,
            Some(Request { method, .. })
                if ![Method::GET, Method::HEAD, Method::OPTIONS].contains(&method) =>
            {
                input.skipped.unsafe_method += 1;
            }
            Some(request) if !known.insert(request.clone()) => input.skipped.repeated += 1,
            Some(_) if input.requests.len() == limit => return Ok(Input { is_truncated: true, ..input }),
            Some(request) => input.requests.push(request),
        }
    }
    Ok(input)
}

/// Finds the method and the target in a log line. The usual formats of nginx and HAProxy all quote the request line.
fn request_line(line: &str) -> Option<(&str, &str)> {
    line.split('"').skip(1).find_map(|quoted| match quoted.split(' ').collect::<Vec<_>>()[..] {
        [method, target, version] if is_method(method) && version.starts_with("HTTP/") => {
            Some((method, target))
        }
        _ => None,
    })
}

/// nginx logs quotes and bytes outside ASCII as `\xNN`, and HAProxy as `#NN`.
fn with_percent_escapes(url: &str) -> String {
    let is_escape =
        |rest: &str| matches!(rest.as_bytes(), [b'0'..=b'9' | b'A'..=b'F', b'0'..=b'9' | b'A'..=b'F', ..]);
    ["\\x", "#"].into_iter().fold(url.to_owned(), |url, marker| {
        let mut parts = url.split(marker);
        let first = parts.next().unwrap_or_default().to_owned();
        parts.fold(first, |text, part| text + if is_escape(part) { "%" } else { marker } + part)
    })
}

fn is_method(word: &str) -> bool {
    !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_uppercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: Authority = Authority::from_static("default.example");

    fn describe(request: &Request) -> String {
        request.describe(&Address::parse("proxy").unwrap())
    }

    #[test]
    fn requests_are_found_in_lists_and_logs() {
        for (line, expected) in [
            ("/a?b=c#d", Some("GET http://default.example/a?b=c")),
            ("HEAD https://shop.example:8443?x", Some("HEAD https://shop.example:8443/?x")),
            ("http://shop.example/é", Some("GET http://shop.example/%C3%A9")),
            (
                r#"10.0.0.1 - - [04/Jan/2027:10:00:00 +0000] "GET //a/../\x22b HTTP/1.1" 200 5 "-" "curl/8""#,
                Some("GET http://default.example//a/../%22b"),
            ),
            (
                r#"Jan  4 10:00:00 lb haproxy[7]: 10.0.0.1:5 [04/Jan/2027:10:00:00.1] web~ app/a 0/0/0/1/1 200 9 - - ---- 1/1/0/0/0 0/0 {x} "GET https://shop.example/a HTTP/2.0""#,
                Some("GET https://shop.example/a"),
            ),
            (
                r#"- "GET /q?a=#22b#22&c=\xy#top HTTP/1.1""#,
                Some("GET http://default.example/q?a=%22b%22&c=\\xy"),
            ),
            (r#"{"status":"200","request":"GET /a HTTP/1.1"}"#, Some("GET http://default.example/a")),
            (r#"- "POST /pay HTTP/1.1" 200 "GET /pay HTTP/1.1""#, Some("POST http://default.example/pay")),
            (r#"10.0.0.1 - - [x] "\x16\x03\x01" 400 0"#, None),
            (r#"10.0.0.1:5 [x] web web/<NOSRV> 400 "<BADREQ>""#, None),
            ("shop.example/a", None),
            ("http://ann:secret@shop.example/", None),
        ] {
            assert_eq!(Request::parse(line, &HOST).as_ref().map(describe).as_deref(), expected, "{line}");
        }
    }

    #[test]
    fn only_distinct_safe_requests_are_kept_up_to_the_limit() {
        let text = "\u{feff}/a\r\n# comment\r\n\r\n/a\r\nDELETE /a\r\nTRACE /a\r\n???\r\nHEAD /a\r\n/b";
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for mut bytes in [text.as_bytes(), &utf16] {
            let Input { requests, skipped, is_truncated } = collect(&mut bytes, &HOST, 2).unwrap();
            let requests: Vec<_> = requests.iter().map(describe).collect();
            assert_eq!(requests, ["GET http://default.example/a", "HEAD http://default.example/a"]);
            assert_eq!(skipped, Skipped { unsafe_method: 2, repeated: 1, unreadable: 1 });
            assert!(is_truncated);
        }
    }
}
