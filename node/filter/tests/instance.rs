//! Runs small filters, written in the WebAssembly text format, against the proxy-wasm host.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use flotilla_filter::{
    CallResponse, Change, CompileError, Direction, HttpContext, Instance, LocalReply, Map, Pairs,
    PluginOptions, Program, Setup, Shared, Verdict,
};

/// A mock HTTP context for WebAssembly filter tests, which provides only request headers.
#[derive(Default)]
struct Headers(Mutex<Pairs>);

impl HttpContext for Headers {
    fn fields(&self, map: Map) -> Option<Pairs> {
        (map == Map::RequestHeaders).then(|| self.0.lock().unwrap().clone())
    }

    fn field(&self, map: Map, name: &[u8]) -> Option<Vec<u8>> {
        self.fields(map)?.into_iter().find(|(known, _)| known == name).map(|(_, value)| value)
    }

    fn change(&self, _: Map, change: Change<'_>) -> bool {
        let Change::Add(name, value) = change else { return false };
        self.0.lock().unwrap().push((name.to_vec(), value.to_vec()));
        true
    }

    fn property(&self, _: &[&[u8]]) -> Option<Vec<u8>> {
        None
    }

    fn set_property(&self, _: &[&[u8]], _: &[u8]) {}
}

/// The definitions that all WebAssembly filters in these tests share, in WebAssembly text format.
const COMMON: &str = r#"
    (memory (export "memory") 1)
    (func (export "proxy_abi_version_0_2_1"))
    (func (export "malloc") (param i32) (result i32) i32.const 4096)
"#;

fn program(imports: &str, functions: &str) -> Result<Program<Headers>, CompileError> {
    Program::compile(&wat::parse_str(format!("(module {imports} {COMMON} {functions})")).unwrap())
}

fn setup() -> Setup {
    Setup {
        filter: "test".into(),
        app: "app".into(),
        settings: b"settings".to_vec(),
        pools: vec!["default".to_owned()],
        shared: Arc::new(Shared::new("app".into())),
        timeout: Duration::from_secs(30),
        start_timeout: Duration::from_secs(30),
        memory_bytes: 1 << 20,
    }
}

fn start(functions: &str) -> Result<Instance<Headers>, String> {
    let program = program("", functions).unwrap();
    Instance::start(&program, &Arc::new(setup())).map_err(|crash| crash.to_string())
}

/// Runs the WebAssembly filter's request headers callback for a request without a body.
fn run_request(instance: &mut Instance<Headers>, headers: &Arc<Headers>) -> Result<Verdict, String> {
    let opened = instance.open(Arc::clone(headers));
    let result = opened.and_then(|id| instance.head(id, Direction::Request, 0, true));
    result.map_err(|crash| crash.to_string())
}

#[test]
fn a_filter_adds_a_header_and_continues_the_request() {
    let imports = r#"(import "env" "proxy_add_header_map_value"
        (func $add (param i32 i32 i32 i32 i32) (result i32)))"#;
    let program = program(
        imports,
        r#"(data (i32.const 0) "x-seen") (data (i32.const 16) "yes")
        (func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32)
            (call $add (i32.const 0) (i32.const 0) (i32.const 6) (i32.const 16) (i32.const 3)))"#,
    );
    let mut instance = Instance::start(&program.unwrap(), &Arc::new(setup())).unwrap();
    let headers = Arc::<Headers>::default();
    assert_eq!(run_request(&mut instance, &headers), Ok(Verdict::Go));
    assert_eq!(*headers.0.lock().unwrap(), [(b"x-seen".to_vec(), b"yes".to_vec())]);
    assert!(!instance.reads_body(Direction::Request), "the filter exports no body callback");
}

#[test]
fn an_invalid_module_is_rejected_with_the_reason() {
    for (module, expected) in [
        (&b"GET / HTTP/1.1"[..], "invalid WebAssembly module"),
        (b"(module)", "invalid WebAssembly module"),
        (b"\0asm\x01\0\0\0", "does not declare an ABI version"),
        (
            &wat::parse_str(r#"(module (func (export "proxy_abi_version_0_1_0")))"#).unwrap(),
            "unsupported proxy-wasm ABI version 0.1.0",
        ),
    ] {
        let error = Program::<Headers>::compile(module).err().unwrap().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_filter_that_rejects_its_configuration_does_not_start() {
    let rejects = r#"(func (export "proxy_on_configure") (param i32 i32) (result i32)
        (i32.ne (local.get 1) (i32.const 8)))"#;
    assert_eq!(
        start(rejects).err().as_deref(),
        Some("the module rejected its `config`"),
        "the length of `settings`"
    );
}

#[test]
fn a_filter_that_traps_fails_permanently_and_reports_the_function() {
    let traps = r#"(func $oops unreachable)
        (func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32) call $oops i32.const 0)"#;
    let mut instance = start(traps).unwrap();
    let error = run_request(&mut instance, &Arc::default()).unwrap_err();
    assert!(error.contains("oops") && error.contains("unreachable"), "{error}");
    assert!(instance.has_crashed());
    assert_eq!(run_request(&mut instance, &Arc::default()), Err(error));
}

#[test]
fn a_filter_that_never_returns_is_stopped() {
    let loops = r#"(func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32) (loop (br 0)) i32.const 0)"#;
    let setup = Setup { timeout: Duration::from_millis(50), ..setup() };
    let mut instance = Instance::start(&program("", loops).unwrap(), &Arc::new(setup)).unwrap();
    assert_eq!(run_request(&mut instance, &Arc::default()), Err("the module timed out".to_owned()));
}

#[test]
fn a_filter_cannot_grow_its_memory_beyond_the_limit() {
    // Sixteen pages are a megabyte.
    let grows = r#"(func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32)
        (i32.eq (memory.grow (i32.const 15)) (i32.const -1)))"#;
    let mut instance = start(grows).unwrap();
    assert_eq!(
        run_request(&mut instance, &Arc::default()),
        Ok(Verdict::Go),
        "15 more pages are within the limit"
    );
    assert_eq!(
        run_request(&mut instance, &Arc::default()),
        Ok(Verdict::Wait),
        "the filter pauses because `memory.grow` failed"
    );
}

#[test]
fn a_request_is_paused_until_the_response_to_an_http_call() {
    let imports = r#"
        (import "env" "proxy_http_call"
            (func $call (param i32 i32 i32 i32 i32 i32 i32 i32 i32 i32) (result i32)))
        (import "env" "proxy_continue_stream" (func $continue (param i32) (result i32)))
        (import "env" "proxy_send_local_response"
            (func $reply (param i32 i32 i32 i32 i32 i32 i32 i32) (result i32)))"#;
    // A serialized map of three headers: the lengths of names and values, then each string with a trailing NUL.
    let fields = r#"\03\00\00\00\07\00\00\00\03\00\00\00\05\00\00\00\01\00\00\00\0a\00\00\00\01\00\00\00"#;
    let texts = r#":method\00GET\00:path\00/\00:authority\00a\00"#;
    let functions = format!(
        r#"(data (i32.const 0) "default") (data (i32.const 16) "{fields}{texts}")
        (func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32)
            (drop (call $call (i32.const 0) (i32.const 7) (i32.const 16) (i32.const 61) (i32.const 0) (i32.const 0)
                (i32.const 0) (i32.const 0) (i32.const 1000) (i32.const 256)))
            i32.const 1)
        (func (export "proxy_on_http_call_response") (param i32 i32 i32 i32 i32)
            (if (local.get 2)
                (then (drop (call $continue (i32.const 0))))
                (else (drop (call $reply (i32.const 503) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 7)
                    (i32.const 0) (i32.const 0) (i32.const -1))))))"#
    );
    let program = program(imports, &functions).unwrap();
    let mut instance = Instance::start(&program, &Arc::new(setup())).unwrap();
    let cx = std::task::Context::from_waker(std::task::Waker::noop());
    let responses = [
        (
            CallResponse { fields: vec![(b":status".to_vec(), b"200".to_vec())], ..CallResponse::default() },
            Verdict::Go,
        ),
        (
            CallResponse::default(),
            Verdict::Reply(LocalReply { status: 503, body: b"default".to_vec(), ..LocalReply::default() }),
        ),
    ];
    for (response, expected) in responses {
        let id = instance.open(Arc::default()).unwrap();
        assert_eq!(instance.head(id, Direction::Request, 0, true).unwrap(), Verdict::Wait);
        let calls = instance.take_calls();
        let [call] = &calls[..] else { panic!("{calls:?}") };
        assert_eq!((&*call.pool, call.fields.len(), call.timeout), ("default", 3, Duration::from_secs(1)));
        assert!(instance.poll(id, Direction::Request, &cx).is_pending());
        instance.on_call_response(call.id, response).unwrap();
        let std::task::Poll::Ready(result) = instance.poll(id, Direction::Request, &cx) else {
            panic!("the request is still paused")
        };
        assert_eq!(result.unwrap(), expected);
        instance.close(id).unwrap();
    }
}

/// Starts a test filter whose request headers callback runs the WebAssembly text in `checks`. That code can call the
/// helper `$is`, which traps unless its arguments are equal.
fn check_host(imports: &str, data: &str, checks: &str) {
    let functions = format!(
        r#"{data} (func $is (param i32 i32) (if (i32.ne (local.get 0) (local.get 1)) (then unreachable)))
        (func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32) (local $i i32) {checks} i32.const 0)"#
    );

    let mut instance = Instance::start(&program(imports, &functions).unwrap(), &Arc::new(setup())).unwrap();
    assert_eq!(run_request(&mut instance, &Arc::default()), Ok(Verdict::Go));
}

#[test]
fn wasi_and_emscripten_imports_return_instead_of_trapping() {
    check_host(
        r#"(import "wasi_snapshot_preview1" "poll_oneoff" (func $poll (param i32 i32 i32 i32) (result i32)))
        (import "wasi_snapshot_preview1" "path_open"
            (func $open (param i32 i32 i32 i32 i32 i64 i64 i32 i32) (result i32)))
        (import "wasi_snapshot_preview1" "fd_prestat_get" (func $prestat (param i32 i32) (result i32)))
        (import "wasi_snapshot_preview1" "fd_fdstat_get" (func $stat (param i32 i32) (result i32)))
        (import "env" "emscripten_notify_memory_growth" (func $grown (param i32)))"#,
        // A subscription with the user data 7, for a clock that expires in centuries.
        r#"(data (i32.const 0) "\07") (data (i32.const 31) "\7f")"#,
        "(call $is (call $poll (i32.const 0) (i32.const 64) (i32.const 1) (i32.const 128)) (i32.const 0))
        (call $is (i32.load (i32.const 128)) (i32.const 1))
        (call $is (i32.load (i32.const 64)) (i32.const 7))
        (call $is (call $poll (i32.const 0) (i32.const 64) (i32.const -1) (i32.const 128)) (i32.const 21))
        (call $is (call $open (i32.const 3) (i32.const 0) (i32.const 0) (i32.const 1) (i32.const 0) (i64.const 0)
            (i64.const 0) (i32.const 0) (i32.const 64)) (i32.const 44))
        (call $is (call $prestat (i32.const 3) (i32.const 64)) (i32.const 8))
        (call $is (call $stat (i32.const 1) (i32.const 64)) (i32.const 0))
        (call $grown (i32.const 0))",
    );
}

#[test]
fn metrics_beyond_the_limit_are_discarded_without_an_error() {
    check_host(
        r#"(import "env" "proxy_define_metric" (func $define (param i32 i32 i32 i32) (result i32)))
        (import "env" "proxy_increment_metric" (func $add (param i32 i64) (result i32)))"#,
        "",
        "(loop $next
            (i32.store8 (i32.const 0) (i32.and (local.get $i) (i32.const 63)))
            (i32.store8 (i32.const 1) (i32.shr_u (local.get $i) (i32.const 6)))
            (call $is (call $define (i32.const 0) (i32.const 0) (i32.const 2) (i32.const 8)) (i32.const 0))
            (call $is (call $add (i32.load (i32.const 8)) (i64.const 1)) (i32.const 0))
            (br_if $next (i32.lt_u (local.tee $i (i32.add (local.get $i) (i32.const 1))) (i32.const 1100))))
        (call $is (i32.load (i32.const 8)) (i32.const -1))",
    );
}

#[test]
fn a_module_reads_its_root_id_and_vm_configuration() {
    let imports = r#"(import "env" "proxy_get_property" (func $property (param i32 i32 i32 i32) (result i32)))
        (import "env" "proxy_get_buffer_bytes" (func $buffer (param i32 i32 i32 i32 i32) (result i32)))"#;
    let functions = r#"(data (i32.const 16) "plugin_root_id") (data (i32.const 32) "gatevm!!")
        (func (export "proxy_on_vm_start") (param i32 i32) (result i32)
            (drop (call $property (i32.const 16) (i32.const 14) (i32.const 0) (i32.const 4)))
            (i32.eq (i32.load (i32.const 4096)) (i32.load (i32.const 32)))
            (drop (call $buffer (i32.const 6) (i32.const 0) (local.get 1) (i32.const 0) (i32.const 4)))
            (i32.and (i32.eq (i32.load (i32.const 4096)) (i32.load (i32.const 36)))))"#;
    let program = program(imports, functions).unwrap();
    for (root_id, vm_config, starts) in [("gate", "vm!!", true), ("", "vm!!", false), ("gate", "", false)] {
        let options = PluginOptions { root_id: root_id.to_owned(), vm_config: vm_config.into() };
        let started = Instance::start(&program.clone().with_options(options), &Arc::new(setup()));
        assert_eq!(started.is_ok(), starts, "{root_id:?} {vm_config:?}");
    }
}

#[test]
fn a_call_response_goes_to_the_plugin_context_even_after_its_request() {
    let imports = r#"(import "env" "proxy_http_call" (func $call (param i32 i32 i32 i32 i32 i32 i32 i32 i32 i32) (result i32)))
        (import "env" "proxy_set_tick_period_milliseconds" (func $period (param i32) (result i32)))"#;
    // `Host` stands for `:authority`, and `My_pool` for `my-pool`. The tick period shows which context id the callback
    // received.
    let functions = r#"(data (i32.const 0) "My_pool")
        (data (i32.const 16) "\03\00\00\00\07\00\00\00\03\00\00\00\05\00\00\00\01\00\00\00\04\00\00\00\01\00\00\00"
            ":method\00GET\00:path\00/\00Host\00a\00")
        (func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32)
            (call $call (i32.const 0) (i32.const 7) (i32.const 16) (i32.const 55) (i32.const 0) (i32.const 0)
                (i32.const 0) (i32.const 0) (i32.const 1000) (i32.const 256)))
        (func (export "proxy_on_http_call_response") (param i32 i32 i32 i32 i32) (drop (call $period (local.get 0))))"#;
    let program = program(imports, functions).unwrap();
    for is_closed in [false, true] {
        let setup = Setup { pools: vec!["my-pool".to_owned()], ..setup() };
        let mut instance = Instance::start(&program, &Arc::new(setup)).unwrap();
        let id = instance.open(Arc::default()).unwrap();
        assert_eq!(instance.head(id, Direction::Request, 0, true).unwrap(), Verdict::Go);
        let call = instance.take_calls().remove(0);
        assert_eq!(call.pool, "my-pool");
        assert_eq!(call.fields[2], (b":authority".to_vec(), b"a".to_vec()));
        if is_closed {
            instance.close(id).unwrap();
        }
        instance.on_call_response(call.id, CallResponse::default()).unwrap();
        assert_eq!(instance.period(), Some(Duration::from_millis(1)));
    }
}

#[test]
fn an_earlier_continue_does_not_undo_a_pause() {
    let imports = r#"(import "env" "proxy_continue_stream" (func $continue (param i32) (result i32)))
        (import "env" "proxy_set_effective_context" (func $switch (param i32) (result i32)))"#;
    let functions = r#"
        (func (export "proxy_on_tick") (param i32) (drop (call $switch (i32.const 2))) (drop (call $continue (i32.const 0))))
        (func (export "proxy_on_request_body") (param i32 i32 i32) (result i32) i32.const 1)"#;
    let mut instance = Instance::start(&program(imports, functions).unwrap(), &Arc::new(setup())).unwrap();
    let id = instance.open(Arc::default()).unwrap();
    instance.tick().unwrap();
    assert_eq!(instance.body(id, Direction::Request, b"unchecked", false).unwrap(), Verdict::Wait);
    instance.tick().unwrap();
    let cx = std::task::Context::from_waker(std::task::Waker::noop());
    assert!(instance.poll(id, Direction::Request, &cx).is_ready());
}

#[test]
fn a_filter_that_runs_out_of_memory_is_reported_as_such() {
    let grows = r#"(func (export "_initialize") (drop (memory.grow (i32.const 16))) unreachable)"#;
    assert_eq!(start(grows).err().as_deref(), Some("the module ran out of memory: raise its `max_memory`"));
}
