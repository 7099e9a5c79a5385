#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| flotilla_convert::nginx::fuzz::nginx_config(data));
