//! Parses spec files into app specs, collecting all errors.

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    ops::Range,
    sync::Arc,
};

use serde::Deserialize;

use crate::{
    ANY_HOST, Acme, AppSpec, BundleId, Diagnostic, Format, HTTP3_TAKES_UDP, Listen, MODULE_BYTES_MAX,
    ModuleDigest, Port, PortTrusts, Protocol, Upload, Violation, Wasm, check_module, claims,
    decode::{DecodeError, decode},
    diagnostic::{
        DUPLICATE, Finding, MISSING, SYNTAX, TOO_LARGE, WRONG_VALUE, WRONG_VERSION, to_diagnostics,
    },
    document::{Node, Value},
    inherit, migration, normalize,
    port_sharing::are_disjoint,
    secret, settings_mismatch, suggestions,
    validate::{error_page::MAX_PAGE_BYTES, validate, validate_trust},
};

mod written;

const VERSION: i64 = 1;

/// A source text with a display name, such as its file name.
#[derive(Clone, Copy, Debug)]
pub struct Source<'a> {
    pub name: &'a str,
    pub text: &'a str,
    pub format: Format,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default, rename = "version")]
    _version: u32,
    #[serde(default)]
    acme: Option<Acme>,
    #[serde(default)]
    port: Vec<Port>,
    #[serde(default, alias = "Apps")]
    app: Vec<AppSpec>,
}

/// The top-level structure of a spec document: a versioned file, a single app, or a list of apps.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shape {
    /// The document is a complete spec file: `version = 1` and an `[[app]]` table for each app.
    File,
    /// The document is a single app spec without the enclosing file structure, as the cluster stores it and `flotilla
    /// app get -o json` prints it.
    App,
    /// The spec file is a bare list of app specs at its top level, rather than a table that contains the list.
    List,
}

/// The parsed contents of a set of spec files.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Specs {
    pub apps: Vec<AppSpec>,
    /// The cluster-wide ACME settings; `None` if no spec file has an `[acme]` table.
    pub acme: Option<Acme>,
    /// The `[[port]]` tables. Empty settings remove those of their port.
    pub ports: PortTrusts,
    /// The WebAssembly filter modules that were read from files.
    pub modules: Modules,
}

impl Specs {
    /// Whether the files have a table that applies to the whole region.
    pub fn has_settings(&self) -> bool {
        self.acme.is_some() || !self.ports.is_empty()
    }

    /// Returns the apps with the settings of their ports, as a fleet without other apps would run them.
    pub fn resolved_apps(&self) -> Vec<AppSpec> {
        let listeners =
            self.apps.iter().flat_map(|app| &app.listen).filter(|listen| listen.has_fixed_tcp_port());
        let mut ports = PortTrusts::new();
        for (port, trust) in
            self.ports.clone().into_iter().chain(listeners.map(|one| (one.port, one.trust())))
        {
            if !trust.is_empty() {
                ports.entry(port).or_insert(trust);
            }
        }
        let mut apps = self.apps.clone();
        for listen in apps.iter_mut().flat_map(|app| &mut app.listen).filter(|one| one.takes_port_settings())
        {
            listen.set_trust(ports.get(&listen.port).cloned().unwrap_or_default());
        }
        apps
    }
}

/// The contents of a file, or the reason why it could not be read.
pub type FileRead = Result<Vec<u8>, String>;

/// WebAssembly filter modules, keyed by digest.
pub type Modules = BTreeMap<ModuleDigest, Arc<[u8]>>;

/// Parses the app specs in one source text. If it has syntax errors, only those are reported. Otherwise, if values have
/// the wrong type or structure, all of those are reported. Otherwise, all semantic validation errors and all conflicts
/// between the apps are reported.
pub fn parse(text: &str, format: Format) -> Result<Vec<AppSpec>, Vec<Diagnostic>> {
    let read_file =
        |_, _: &str, _| Err("only the `flotilla` CLI can read files referenced by a spec".to_owned());
    let pack = |_, _: &str| Err("only the `flotilla` CLI can upload a directory".to_owned());
    parse_with_uploads(&[Source { name: "", text, format }], &read_file, &pack)
        .map(|specs| specs.apps)
        .map_err(|errors| errors.into_iter().flatten().collect())
}

/// Parses several files that will be applied together, with their region-wide settings. On failure, returns the diagnostics
/// of each file.
///
/// `read_file` loads a file that a spec names, given the index of the source, the name as written, and the maximum size in
/// bytes. `pack` makes the bundle that replaces a directory of `files.upload`.
pub fn parse_with_uploads(
    sources: &[Source<'_>],
    read_file: &dyn Fn(usize, &str, usize) -> FileRead,
    pack: &dyn Fn(usize, &str) -> Result<BundleId, String>,
) -> Result<Specs, Vec<Vec<Diagnostic>>> {
    let mut findings: Vec<Vec<Finding>> = sources.iter().map(|_| Vec::new()).collect();
    let mut documents = Vec::with_capacity(sources.len());
    let mut apps = Vec::new();
    let mut acme: Option<Acme> = None;
    let (mut modules, mut ports) = (Modules::new(), PortTrusts::new());
    // The origin of each app: the index of its source, and its index within that source.
    let mut origins = Vec::new();
    for (number, source) in sources.iter().enumerate() {
        let read = document(source).and_then(|mut document| {
            let found = decode_apps(source.text, &mut document)?;
            Ok((document, found))
        });
        match read {
            Ok((document, File { app: mut found, acme: region_acme, port: tables, .. })) => {
                if found.is_empty() && region_acme.is_none() && tables.is_empty() {
                    findings[number].push(Finding::violation(0..0, no_app()));
                }
                for (index, app) in found.iter_mut().enumerate() {
                    let violations = load_referenced_files(app, &mut modules, &|file, max_bytes| {
                        read_file(number, file, max_bytes)
                    })
                    .into_iter()
                    .chain(pack_uploads(app, &|directory| pack(number, directory)));
                    let finding = |violation: Violation| {
                        Finding::violation(locate(&document, index, &violation.path), violation)
                    };
                    findings[number].extend(violations.map(finding));
                }
                if let Some(found) = region_acme {
                    findings[number].extend(validate_acme(&document, &found, acme.as_ref()));
                    acme = Some(found);
                }
                for (index, table) in tables.iter().enumerate() {
                    let Err((field, message)) = table.add_to(&mut ports) else { continue };
                    let path = format!("port[{index}].{field}");
                    let (span, violation) =
                        (document.locate(&path), Violation { path, code: WRONG_VALUE, message, help: None });
                    findings[number].push(Finding::violation(span, violation));
                }
                origins.extend((0..found.len()).map(|index| (number, index)));
                apps.extend(found);
                documents.push(Some(document));
            }
            Err(errors) => {
                findings[number] =
                    suggestions::for_foreign_file(source.text).map_or(errors, |(span, message)| {
                        vec![Finding {
                            span,
                            code: SYNTAX,
                            message,
                            help: Some(suggestions::MIGRATION_GUIDE.to_owned()),
                        }]
                    });
                documents.push(None);
            }
        }
    }
    let span_of = |app: usize, path: &str| {
        let (number, index) = origins[app];
        (number, documents[number].as_ref().map_or(0..0, |document| locate(document, index, path)))
    };
    for (app, spec) in apps.iter().enumerate() {
        let ((number, index), mut violations) = (origins[app], validate(spec));
        let source = documents[number].as_ref().and_then(|document| app_table(document, index));
        findings[number].extend(source.into_iter().flat_map(migration::stored_keys));
        if let Some(source) = source.filter(|_| violations.is_empty()) {
            violations = written::violations(spec, source);
        }
        if violations.is_empty() {
            violations = check_against_tables(spec, &ports);
        }
        for violation in violations {
            let (number, span) = span_of(app, &violation.path);
            findings[number].push(Finding::violation(span, violation));
        }
    }
    let app_conflicts = find_conflicts(&apps);
    if !app_conflicts.is_empty() {
        let line_ends: Vec<_> = sources.iter().map(|source| line_ends(source.text)).collect();
        for AppConflict { first, second, mut violation } in app_conflicts {
            let (number, span) = span_of(second, &violation.path);
            let (other, at) = span_of(first, "name");
            let line = line_ends[other].partition_point(|end| *end < at.start) + 1;
            violation.help = Some(match number == other {
                true => format!("the first one is on line {line}"),
                false => format!("the first one is in {}, line {line}", sources[other].name),
            });
            findings[number].push(Finding::violation(span, violation));
        }
    }
    if findings.iter().all(Vec::is_empty) {
        return Ok(Specs { apps, acme, ports, modules });
    }
    Err(sources
        .iter()
        .zip(findings)
        .map(|(source, findings)| {
            secret::redact_diagnostics(source.text, to_diagnostics(source.text, findings))
        })
        .collect())
}

/// Decodes a text with one app, without validating it.
pub(crate) fn decode_one(text: &str, format: Format) -> Result<AppSpec, String> {
    let decoded = document(&Source { name: "", text, format }).and_then(|mut it| decode_apps(text, &mut it));
    match decoded.map(|file| <[AppSpec; 1]>::try_from(file.app)) {
        Ok(Ok([app])) => Ok(app),
        Ok(Err(apps)) => Err(format!("expected one app, found {}", apps.len())),
        Err(findings) => Err(findings.into_iter().next().map(|first| first.message).unwrap_or_default()),
    }
}

fn document(source: &Source<'_>) -> Result<Node, Vec<Finding>> {
    let document = Node::parse(source.text, source.format)
        .map_err(|errors| errors.into_iter().map(Finding::syntax).collect::<Vec<_>>())?;
    check_version(&document)?;
    Ok(document)
}

/// Reads the files that an app spec refers to. Error pages are inlined, and the file names of WebAssembly modules are
/// replaced by the modules' digests.
fn load_referenced_files(
    app: &mut AppSpec,
    modules: &mut Modules,
    read: &dyn Fn(&str, usize) -> FileRead,
) -> Vec<Violation> {
    let mut violations = Vec::new();
    let of_routes = app.route.iter_mut().enumerate().flat_map(|(route, own)| {
        let pages = own.error_page.iter_mut().flatten().enumerate();
        pages.map(move |(index, page)| (format!("route[{route}].error_page[{index}].file"), page))
    });
    let of_app = app
        .error_page
        .iter_mut()
        .enumerate()
        .map(|(index, page)| (format!("error_page[{index}].file"), page));
    for (path, page) in of_app.chain(of_routes) {
        let Some(file) = page.file.take() else { continue };
        let text = read(&file, MAX_PAGE_BYTES)
            .and_then(|bytes| String::from_utf8(bytes).map_err(|_| format!("`{file}` is not valid UTF-8")));
        let reason = match text {
            _ if !page.body.is_empty() => {
                "the page has both `body` and `file`: remove one of them".to_owned()
            }
            Ok(text) if text.is_empty() => format!("`{file}` is empty"),
            Ok(text) => {
                page.body = text;
                continue;
            }
            Err(reason) => reason,
        };
        // Use a placeholder body, so that validation does not report a second error.
        page.body = "?".to_owned();
        violations.push(Violation { path, code: WRONG_VALUE, message: reason, help: None });
    }
    for (index, filter) in app.filter.iter_mut().enumerate() {
        let Wasm::File(file) = &filter.wasm else { continue };
        if file.is_empty() {
            continue;
        }
        let module = read(file, MODULE_BYTES_MAX).and_then(|module| {
            check_module(&module).map_err(|reason| format!("`{file}` {reason}"))?;
            Ok(module)
        });
        let digest = match module {
            Ok(module) => {
                let digest = ModuleDigest::of(&module);
                modules.insert(digest, module.into());
                digest
            }
            Err(message) => {
                let path = format!("filter[{index}].wasm");
                violations.push(Violation { path, code: WRONG_VALUE, message, help: None });
                // Use a placeholder digest, so that validation does not report a second error.
                ModuleDigest([0; 32])
            }
        };
        filter.wasm = Wasm::Module(digest);
    }
    violations
}

fn pack_uploads(app: &mut AppSpec, pack: &dyn Fn(&str) -> Result<BundleId, String>) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (index, route) in app.route.iter_mut().enumerate() {
        let Some(upload) = route.files.as_mut().and_then(|files| files.upload.as_mut()) else { continue };
        let Upload::Directory(directory) = upload else { continue };
        *upload = Upload::Bundle(pack(directory).unwrap_or_else(|message| {
            let path = format!("route[{index}].files.upload");
            violations.push(Violation { path, code: WRONG_VALUE, message, help: None });
            // With a placeholder, validation reports no second error.
            BundleId { digest: [0; 32], size: 1 }
        }));
    }
    violations
}

/// Validates the `[acme]` table of a spec file. It must equal `other`, the `[acme]` table of an earlier file, if there
/// is one.
fn validate_acme(document: &Node, acme: &Acme, other: Option<&Acme>) -> Option<Finding> {
    let violation = |field: &str, message: &str, help: &str| {
        let path = if field.is_empty() { "acme".to_owned() } else { format!("acme.{field}") };
        let (message, help) = (message.to_owned(), Some(help.to_owned()));
        let span = document.locate(&path);
        Finding::violation(span, Violation { path, code: WRONG_VALUE, message, help })
    };
    if other.is_some_and(|other| other != acme) {
        return Some(violation(
            "",
            "another file has different `[acme]` settings",
            "a region has only one `[acme]` table",
        ));
    }
    acme.find_error().map(|(field, message, help)| violation(field, message, help))
}

/// The fleet checks an app that has ports without a table in these files.
fn check_against_tables(spec: &AppSpec, ports: &PortTrusts) -> Vec<Violation> {
    let mismatch = |(index, listen): (usize, &Listen)| {
        let message = listen.mismatch_with(ports.get(&listen.port)?)?;
        Some(Violation { path: format!("listen[{index}].port"), code: WRONG_VALUE, message, help: None })
    };
    let mut violations = Vec::from_iter(spec.listen.iter().enumerate().filter_map(mismatch));
    let table = |port| ports.get(&port).filter(|trust| !trust.is_empty());
    if !ports.is_empty()
        && spec.listen.iter().all(|one| !one.takes_port_settings() || table(one.port).is_some())
    {
        let mut resolved = spec.clone();
        resolved.set_port_trust(table);
        violations.extend(validate_trust(&resolved));
    }
    violations
}

fn decode_apps(text: &str, document: &mut Node) -> Result<File, Vec<Finding>> {
    for app in app_tables(document) {
        if let Some(finding) = written::empty_allow_list(app) {
            return Err(vec![finding]);
        }
        inherit::merge_tables(app).map_err(|inherit::TooLarge| {
            let message =
                "the spec is too large once its routes and pools have inherited the app's tables".to_owned();
            vec![Finding { span: app.span.clone(), code: TOO_LARGE, message, help: None }]
        })?;
    }
    let to_findings = |errors: Vec<DecodeError>| -> Vec<Finding> {
        errors.into_iter().map(|error| Finding::decode_error(text, error)).collect()
    };
    let file = match Shape::detect(document) {
        Shape::File => decode(document),
        Shape::List => decode(document).map(|app| File { app, ..File::default() }),
        Shape::App => {
            // The version was already checked, and is not a field of an app.
            if let Some(version) = document.get("version") {
                version.is_skipped.set(true);
            }
            decode(document).map(|app| File { app: vec![app], ..File::default() })
        }
    };
    let mut file = file.map_err(to_findings)?;
    for (app, source) in file.app.iter_mut().zip(app_tables(document)) {
        written::apply_listener_defaults(app, source);
        normalize::normalize_spec(app);
    }
    Ok(file)
}

/// Returns the parsed settings table of the app at position `index` in a spec file.
fn app_table(document: &Node, index: usize) -> Option<&Node> {
    let list = match Shape::detect(document) {
        Shape::File => document.get("app")?,
        Shape::List => document,
        Shape::App => return Some(document),
    };
    let Value::List(apps) = &list.value else { return None };
    apps.get(index)
}

fn app_tables(document: &mut Node) -> &mut [Node] {
    let list = match Shape::detect(document) {
        Shape::File => document.get_mut("app"),
        Shape::List => Some(document),
        Shape::App => return std::slice::from_mut(document),
    };
    if let Some(Node { value: Value::List(apps), .. }) = list { apps } else { &mut [] }
}

impl Shape {
    fn detect(document: &Node) -> Self {
        match &document.value {
            Value::List(_) => Self::List,
            Value::Table(_) if document.get("name").is_some() && document.get("app").is_none() => Self::App,
            _ => Self::File,
        }
    }
}

/// Checks the format version of a spec file. This is done first, because a later version may have unknown fields.
fn check_version(document: &Node) -> Result<(), Vec<Finding>> {
    let Some(node) = document.get("version") else { return Ok(()) };
    let version = match &node.value {
        Value::Integer(version) => Some(*version),
        Value::Plain(version) | Value::Text(version) => version.parse().ok(),
        _ => None,
    };
    match version {
        Some(VERSION) | None => Ok(()),
        Some(version) => {
            let message = format!(
                "version {version} of the spec language is not supported by this version of flotilla"
            );
            let help = Some("write `version = 1`".to_owned());
            Err(vec![Finding { span: node.span.clone(), code: WRONG_VERSION, message, help }])
        }
    }
}

/// A conflict between two apps that are applied together, such as over a port or host name.
struct AppConflict {
    first: usize,
    second: usize,
    violation: Violation,
}

/// Records which apps use one port and own its host names, to detect conflicts between app specs that are applied
/// together.
struct PortClaims<'a> {
    /// Index of the first app that listens on the port, in the list of app specs that are applied together.
    first: usize,
    settings: &'a Listen,
    /// Maps each host name on a shared port to the app that uses it, as an index into the list of app specs being
    /// checked for conflicts.
    owners: HashMap<String, usize>,
}

/// Returns the conflicts between apps that are applied together, each with the index of the later app.
pub fn conflicts(apps: &[AppSpec]) -> Vec<(usize, Violation)> {
    find_conflicts(apps)
        .into_iter()
        .map(|AppConflict { second, violation, .. }| (second, violation))
        .collect()
}

fn find_conflicts(apps: &[AppSpec]) -> Vec<AppConflict> {
    let mut found = Vec::new();
    let mut report = |first: usize, second: usize, path: String, message| {
        // Apps that can never be placed on the same node may use the same port.
        if path != "name" && are_disjoint(&apps[first].placement, &apps[second].placement) {
            return;
        }
        found.push(AppConflict {
            first,
            second,
            violation: Violation { path, code: DUPLICATE, message, help: None },
        });
    };
    let mut names = HashMap::new();
    let mut ports: HashMap<(IpAddr, u16, bool), PortClaims<'_>> = HashMap::new();
    // The first app on each UDP port, and whether it uses the port for HTTP/3.
    let mut udp_owners: HashMap<(IpAddr, u16), (usize, bool)> = HashMap::new();
    for (index, app) in apps.iter().enumerate() {
        let named = *names.entry(&app.name).or_insert(index);
        if named != index {
            report(named, index, "name".to_owned(), format!("another app is named `{}` too", app.name));
            // This is most likely a copy of the first app, so further conflicts with it would be redundant.
            continue;
        }
        for (at, listen) in app.listen.iter().enumerate().filter(|(_, listen)| listen.port != 0) {
            let PortClaims { first, settings, owners } = ports
                .entry((listen.address, listen.port, listen.protocol == Protocol::Udp))
                .or_insert_with(|| PortClaims { first: index, settings: listen, owners: HashMap::new() });
            // A mismatch within one app is an error of that app, which `validate` reports.
            let mismatch = settings_mismatch(settings, listen).filter(|_| *first != index);
            // Later listeners are compared with one that declares the settings of the port.
            if mismatch.is_none() && settings.takes_port_settings() && !listen.takes_port_settings() {
                (*first, *settings) = (index, listen);
            }
            let taken = claims(app, listen).into_iter().find_map(|host| {
                let owner = *owners.entry(host.clone()).or_insert(index);
                (owner != index).then_some((host, owner))
            });
            let other =
                |owner: usize| format!("app `{}` listens on port {} too", apps[owner].name, listen.port);
            if listen.has_http3() || listen.protocol == Protocol::Udp {
                let key = (listen.address, listen.port);
                let (owner, has_http3) = *udp_owners.entry(key).or_insert((index, listen.has_http3()));
                if owner != index && has_http3 != listen.has_http3() {
                    let message = format!("{}, and {HTTP3_TAKES_UDP}", other(owner));
                    report(owner, index, format!("listen[{at}].port"), message);
                }
            }
            let (owner, message) = match (mismatch, taken) {
                (Some(reason), _) => (*first, format!("{}, and {reason}", other(*first))),
                (None, Some((host, owner))) if host == ANY_HOST => (owner, other(owner)),
                (None, Some((host, owner))) => (owner, format!("{}, for `{host}`", other(owner))),
                (None, None) => continue,
            };
            report(owner, index, format!("listen[{at}].port"), message);
        }
    }
    found
}

/// Converts a validation error that was found after parsing to a diagnostic with its source location. `text` is the
/// content of the spec file, and `index` is the app's position in that file.
pub fn locate_violation(text: &str, format: Format, index: usize, violation: Violation) -> Diagnostic {
    let span = match Node::parse(text, format) {
        Ok(document) => locate(&document, index, &violation.path),
        Err(_) => 0..0,
    };
    to_diagnostics(text, vec![Finding::violation(span, violation)]).remove(0)
}

fn locate(document: &Node, index: usize, path: &str) -> Range<usize> {
    match Shape::detect(document) {
        Shape::File => document.locate(&format!("app[{index}].{path}")),
        Shape::List => document.locate(&format!("[{index}].{path}")),
        Shape::App => document.locate(path),
    }
}

fn line_ends(text: &str) -> Vec<usize> {
    text.bytes().enumerate().filter(|(_, byte)| *byte == b'\n').map(|(at, _)| at).collect()
}

fn no_app() -> Violation {
    Violation {
        path: "app".to_owned(),
        code: MISSING,
        message: "there is no app in the file".to_owned(),
        help: Some("start an app with `[[app]]`, followed by its `name`, `listen` and `targets`".to_owned()),
    }
}
