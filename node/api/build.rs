//! Compiles the protobuf definitions with protox, a compiler written in Rust, so that no protoc binary is needed.

use std::{collections::BTreeSet, env, fs, path::PathBuf};

use prost::Message as _;
use tonic_prost_build::FileDescriptorSet;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let mut files = Vec::new();
    for directory in ["proto/flotilla/v1", "proto/envoy"] {
        let paths = fs::read_dir(directory)?.map(|entry| entry.map(|entry| entry.path()));
        // Sorted, because the order of the files is that of `RpcMethod`.
        files.extend(paths.collect::<Result<BTreeSet<_>, _>>()?);
    }
    files.retain(|file| file.extension().is_some_and(|extension| extension == "proto"));
    let descriptors = protox::compile(files, ["proto"])?;
    let out = PathBuf::from(env::var("OUT_DIR")?);
    fs::write(out.join("methods.rs"), methods(&descriptors))?;
    fs::write(out.join("descriptors.bin"), descriptors.encode_to_vec())?;
    tonic_prost_build::configure().skip_debug([".flotilla.v1.TicketKey"]).compile_fds(descriptors)?;
    let generated = out.join("flotilla.v1.rs");
    fs::write(&generated, erase_unary_calls(&fs::read_to_string(&generated)?))?;
    println!("cargo:rerun-if-changed=proto");
    Ok(())
}

/// Rewrites the unary calls of the generated clients and servers to use `src/unary.rs`.
fn erase_unary_calls(code: &str) -> String {
    const CODEC: &str = "tonic_prost::ProstCodec::default()";
    const CALLS: [(&str, &str); 2] = [
        (
            "self.inner.unary(req, path, codec).await",
            "crate::unary::decode_response(self.inner.unary(crate::unary::encode_request(req), path, codec).await?)",
        ),
        ("grpc.unary(method, req)", "grpc.unary(crate::unary::Handler::new(method), req)"),
    ];
    for (call, _) in CALLS {
        assert!(
            code.contains(CODEC) && code.contains(call),
            "tonic no longer generates `{call}` with `{CODEC}`"
        );
    }
    // Each method creates its codec, and then makes its call.
    let mut methods = code.split(CODEC);
    let head = methods.next().unwrap_or_default().to_owned();
    methods.fold(head, |text, method| match CALLS.iter().find(|(call, _)| method.contains(call)) {
        Some((call, erased)) => text + "crate::unary::BytesCodec" + &method.replace(call, erased),
        None => text + CODEC + method,
    })
}

/// Generates an enum of all RPC methods of the `flotilla.v1` services, so that a `match` on it must cover every method.
fn methods(descriptors: &FileDescriptorSet) -> String {
    let files = descriptors.file.iter().filter(|file| file.package() == "flotilla.v1");
    let calls: Vec<(&str, &str)> = files
        .flat_map(|file| &file.service)
        .flat_map(|service| service.method.iter().map(move |method| (service.name(), method.name())))
        .collect();
    format!(
        "#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]\npub enum RpcMethod {{\n{}}}\n\
         impl RpcMethod {{\npub const ALL: &'static [Self] = &[\n{}];\n\
         /// Returns the HTTP/2 request path, such as `/flotilla.v1.Fleet/ListApps`.\n\
         pub fn path(self) -> &'static str {{\nmatch self {{\n{}}}\n}}\n\
         /// Looks up a method by its request path.\n\
         pub fn from_path(path: &str) -> Option<Self> {{\nSelf::ALL.iter().copied().find(|method| method.path() == path)\n}}\n}}\n",
        lines(&calls, |service, method| format!("{service}{method},")),
        lines(&calls, |service, method| format!("Self::{service}{method},")),
        lines(&calls, |service, method| format!(
            "Self::{service}{method} => \"/flotilla.v1.{service}/{method}\","
        )),
    )
}

fn lines(calls: &[(&str, &str)], line: impl Fn(&str, &str) -> String) -> String {
    calls.iter().map(|(service, method)| line(service, method) + "\n").collect()
}
