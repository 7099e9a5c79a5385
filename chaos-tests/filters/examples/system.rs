//! An example WebAssembly filter that makes the WASI calls which the standard library makes in modules built for
//! `wasm32-wasip1`.

use proxy_wasm::{
    traits::{Context, HttpContext},
    types::Action,
};

proxy_wasm::main! {{
    proxy_wasm::set_http_context(|_, _| Box::new(System));
}}

#[link(wasm_import_module = "wasi_snapshot_preview1")]
unsafe extern "C" {
    fn args_sizes_get(count: *mut u32, size: *mut u32) -> u32;
    fn clock_time_get(clock: u32, precision: u64, time: *mut u64) -> u32;
    fn environ_sizes_get(count: *mut u32, size: *mut u32) -> u32;
    fn fd_write(file: u32, pieces: *const [u32; 2], count: u32, written: *mut u32) -> u32;
    fn random_get(bytes: *mut u8, count: u32) -> u32;
}

struct System;

impl Context for System {}

/// Writes `text` from the test WebAssembly filter to file descriptor 1 (stdout) or 2 (stderr), with WASI's `fd_write`.
fn print(file: u32, text: &str) -> (u32, u32) {
    let piece = [text.as_ptr() as u32, text.len() as u32];
    let mut written = 0;
    // SAFETY: the iovec points to `text`, which outlives the call.
    let error = unsafe { fd_write(file, &piece, 1, &mut written) };
    (error, written)
}

impl HttpContext for System {
    fn on_http_request_headers(&mut self, _: usize, _: bool) -> Action {
        let (mut arguments, mut variables) = ((0, 0), (0, 0));
        let mut times = [0; 2];
        let mut random = [0; 16];
        // SAFETY: every pointer refers to a variable of the size that the call expects.
        let errors = unsafe {
            [
                args_sizes_get(&mut arguments.0, &mut arguments.1),
                environ_sizes_get(&mut variables.0, &mut variables.1),
                clock_time_get(0, 0, &mut times[0]),
                clock_time_get(1, 0, &mut times[1]),
                random_get(random.as_mut_ptr(), 16),
            ]
        };
        let now =
            self.get_current_time().duration_since(std::time::UNIX_EPOCH).expect("after 1970").as_nanos();
        let said = format!(
            "errors {errors:?}\narguments {arguments:?}\nvariables {variables:?}\n\
             times agree {}, moves {}, random {}\nprinted {:?} {:?}\n",
            u128::from(times[0]).abs_diff(now) < 1_000_000_000,
            times[1] > 0,
            random != [0; 16],
            print(1, "says: to the output\n"),
            print(2, "says: to the errors\n"),
        );
        self.send_http_response(200, vec![], Some(said.as_bytes()));
        Action::Pause
    }
}
