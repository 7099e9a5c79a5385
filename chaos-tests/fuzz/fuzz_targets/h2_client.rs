#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| flotilla_http::fuzz::h2_client(data));
