//! An example WebAssembly filter that counts requests, both in Proxy-Wasm shared data, which all workers see, and in
//! metrics.

use proxy_wasm::{
    hostcalls::{define_metric, get_metric, increment_metric, record_metric},
    traits::{Context, HttpContext},
    types::{Action, MetricType, Status},
};

proxy_wasm::main! {{
    proxy_wasm::set_http_context(|_, _| Box::new(Counts));
}}

struct Counts;

impl Context for Counts {}

impl Counts {
    /// Increments the request counter in the filter's Proxy-Wasm shared data with compare-and-swap, and retries if
    /// another worker changed it concurrently.
    fn count(&self) -> u32 {
        loop {
            let (count, version) = self.get_shared_data("count");
            let count = count.map_or(0, |count| u32::from_le_bytes(count.try_into().expect("four bytes")));
            match self.set_shared_data("count", Some(&(count + 1).to_le_bytes()), version) {
                Ok(()) => return count + 1,
                Err(Status::CasMismatch) => {}
                Err(status) => panic!("{status:?}"),
            }
        }
    }
}

impl HttpContext for Counts {
    fn on_http_request_headers(&mut self, _: usize, _: bool) -> Action {
        let mut said = format!("request {}\n", self.count());
        let mut say = |what: &str, value: &dyn std::fmt::Debug| said += &format!("{what}: {value:?}\n");

        self.set_shared_data("word", Some(b"one"), None).expect("no version is asked for");
        let (_, old) = self.get_shared_data("word");
        self.set_shared_data("word", Some(b"two"), None).expect("no version is asked for");
        say("an old version", &self.set_shared_data("word", Some(b"three"), old));
        let (word, new) = self.get_shared_data("word");
        say("the word", &word.map(|word| String::from_utf8(word).expect("text")));
        say("removed", &self.remove_shared_data("word", new));
        say("what is gone", &self.get_shared_data("word").0);

        let [counter, gauge, histogram] = [
            (MetricType::Counter, "filter_requests"),
            (MetricType::Gauge, "filter_level"),
            (MetricType::Histogram, "filter_size"),
        ]
        .map(|(kind, name)| define_metric(kind, name).expect("a new metric"));
        say("counter", &increment_metric(counter, 2).and_then(|()| get_metric(counter)));
        say("less than nothing", &increment_metric(counter, -1));
        let level = record_metric(gauge, 7).and_then(|()| increment_metric(gauge, -2));
        say("gauge", &level.and_then(|()| get_metric(gauge)));
        say("histogram", &record_metric(histogram, 250));
        say("value of a histogram", &get_metric(histogram));
        say("no metric", &get_metric(4096));
        self.send_http_response(200, vec![], Some(said.as_bytes()));
        Action::Pause
    }
}
