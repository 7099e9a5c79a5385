#![no_main]
libfuzzer_sys::fuzz_target!(|data: &[u8]| flotilla_convert::haproxy::fuzz::haproxy_config(data));
