//! Converts metrics to OTLP, with the same names, labels and buckets as `/metrics`. Performs no I/O.

use flotilla_proxy::metrics::families::{Family, Kind};
use opentelemetry_proto::tonic::{
    collector::metrics::v1::ExportMetricsServiceRequest,
    common::v1::KeyValue,
    metrics::v1::{
        AggregationTemporality, Gauge, Histogram, HistogramDataPoint, Metric, NumberDataPoint,
        ResourceMetrics, ScopeMetrics, Sum, metric::Data, number_data_point::Value as Number,
    },
    resource::v1::Resource,
};

use super::common::{scope, string_attribute, unix_nanos};
use crate::telemetry::metrics::{Sample, Samples, Value};

/// Builds the OTLP export requests for all metric series, with at most `max` series in each.
pub(super) fn requests(
    resource: &Resource,
    samples: &Samples,
    max: usize,
) -> Vec<ExportMetricsServiceRequest> {
    let times = Times { start: unix_nanos(samples.since), now: unix_nanos(samples.now) };
    let mut requests: Vec<Vec<Metric>> = Vec::new();
    let mut capacity = 0;
    for (family, series) in &samples.families {
        let mut series = series.as_slice();
        while !series.is_empty() {
            if capacity == 0 {
                requests.push(Vec::new());
                capacity = max;
            }
            let (batch, rest) = series.split_at(series.len().min(capacity));
            requests.last_mut().expect("a request was pushed above").push(metric(family, batch, times));
            (series, capacity) = (rest, capacity - batch.len());
        }
    }
    let request = |metrics| {
        let scope_metrics = vec![ScopeMetrics { scope: scope(), metrics, ..ScopeMetrics::default() }];
        let resource = Some(resource.clone());
        let resource_metrics =
            vec![ResourceMetrics { resource, scope_metrics, ..ResourceMetrics::default() }];
        ExportMetricsServiceRequest { resource_metrics }
    };
    requests.into_iter().map(request).collect()
}

#[derive(Clone, Copy)]
struct Times {
    /// The start time of cumulative metrics, in nanoseconds since the Unix epoch.
    start: u64,
    now: u64,
}

fn metric(family: &Family, series: &[Sample], times: Times) -> Metric {
    let data = match family.kind {
        Kind::Counter => Data::Sum(Sum {
            data_points: series.iter().map(|sample| point(sample, times)).collect(),
            aggregation_temporality: AggregationTemporality::Cumulative.into(),
            is_monotonic: true,
        }),
        Kind::Gauge => {
            Data::Gauge(Gauge { data_points: series.iter().map(|sample| point(sample, times)).collect() })
        }
        Kind::Histogram => Data::Histogram(Histogram {
            data_points: series.iter().map(|sample| histogram(sample, times)).collect(),
            aggregation_temporality: AggregationTemporality::Cumulative.into(),
        }),
    };
    Metric {
        name: family.name.to_owned(),
        description: family.help.to_owned(),
        unit: unit(family.name).to_owned(),
        data: Some(data),
        ..Metric::default()
    }
}

/// Returns the UCUM unit that matches a metric name's suffix, such as `s` for `_seconds`, or an empty string.
///
/// The unit must match the name, because Prometheus renames an OTLP metric whose name lacks its unit suffix. For a
/// gauge, it maps the unit `1` to the suffix `ratio`.
fn unit(name: &str) -> &'static str {
    match name.trim_end_matches("_total").rsplit('_').next() {
        Some("seconds") => "s",
        Some("bytes") => "By",
        Some("ratio") => "1",
        _ => "",
    }
}

fn attributes(sample: &Sample) -> Vec<KeyValue> {
    sample.labels.iter().map(|(key, value)| string_attribute(key, value)).collect()
}

fn point(sample: &Sample, times: Times) -> NumberDataPoint {
    let value = match &sample.value {
        Value::Integer(number) => Number::AsInt(i64::try_from(*number).unwrap_or(i64::MAX)),
        Value::Float(number) => Number::AsDouble(*number),
        Value::Histogram { sum, .. } => Number::AsDouble(*sum),
    };
    NumberDataPoint {
        attributes: attributes(sample),
        start_time_unix_nano: times.start,
        time_unix_nano: times.now,
        value: Some(value),
        ..NumberDataPoint::default()
    }
}

fn histogram(sample: &Sample, times: Times) -> HistogramDataPoint {
    let (bounds, counts, sum) = match &sample.value {
        Value::Histogram { bounds, counts, sum } => (bounds.to_vec(), counts.clone(), *sum),
        Value::Integer(_) | Value::Float(_) => (Vec::new(), vec![0], 0.0),
    };
    HistogramDataPoint {
        attributes: attributes(sample),
        start_time_unix_nano: times.start,
        time_unix_nano: times.now,
        count: counts.iter().sum(),
        sum: Some(sum),
        bucket_counts: counts,
        explicit_bounds: bounds,
        ..HistogramDataPoint::default()
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use flotilla_proxy::metrics::families::{counter, histogram};

    use super::*;

    #[test]
    fn series_are_exported_unchanged_in_requests_of_bounded_size() {
        const WAITED: Family = histogram("waited_seconds", &[], "Time");
        const SENT: Family = counter("sent_bytes_total", &[], "Bytes");
        let sample = |app: &str, value| Sample { labels: vec![("app".to_owned(), app.to_owned())], value };
        let waited = Value::Histogram { bounds: &[0.5, 1.0], counts: vec![2, 0, 1], sum: 9.5 };
        let samples = Samples {
            since: UNIX_EPOCH + Duration::from_secs(1),
            now: UNIX_EPOCH + Duration::from_secs(2),
            families: vec![
                (WAITED, vec![sample("a", waited)]),
                (SENT, ["a", "b", "c"].map(|app| sample(app, Value::Integer(7))).to_vec()),
            ],
        };
        let requests = requests(&Resource::default(), &samples, 2);
        let metrics: Vec<Vec<&Metric>> = requests
            .iter()
            .map(|request| request.resource_metrics[0].scope_metrics[0].metrics.iter().collect())
            .collect();
        let names: Vec<Vec<&str>> = metrics
            .iter()
            .map(|metrics| metrics.iter().map(|metric| metric.name.as_str()).collect())
            .collect();
        assert_eq!(names, [vec!["waited_seconds", "sent_bytes_total"], vec!["sent_bytes_total"]]);
        let Some(Data::Histogram(waited)) = &metrics[0][0].data else { panic!("{metrics:?}") };
        let point = &waited.data_points[0];
        assert_eq!((point.count, &*point.bucket_counts, point.sum), (3, &[2, 0, 1][..], Some(9.5)));
        assert_eq!((point.start_time_unix_nano, point.time_unix_nano), (1_000_000_000, 2_000_000_000));
        let Some(Data::Sum(sent)) = &metrics[1][0].data else { panic!("{metrics:?}") };
        assert_eq!((sent.data_points.len(), sent.is_monotonic, &*metrics[1][0].unit), (2, true, "By"));
    }

    /// Translates a metric to its name in Prometheus, by the rules of the OpenTelemetry specification ("Prometheus and
    /// OpenMetrics Compatibility", "OTLP Metric points to Prometheus").
    fn prometheus_name(metric: &Metric) -> String {
        let mut words: Vec<&str> = metric.name.split('_').filter(|word| !word.is_empty()).collect();
        let unit = match metric.unit.as_str() {
            "s" => "seconds",
            "By" => "bytes",
            "1" => "",
            other => other,
        };
        if !unit.is_empty() && !words.contains(&unit) {
            words.push(unit);
        }
        let suffix = match &metric.data {
            Some(Data::Sum(sum)) if sum.is_monotonic => Some("total"),
            Some(Data::Gauge(_)) if metric.unit == "1" => Some("ratio"),
            _ => None,
        };
        words.retain(|word| Some(*word) != suffix);
        words.extend(suffix);
        words.join("_")
    }

    #[test]
    fn every_metric_keeps_its_name_and_labels_when_it_is_translated_to_prometheus() {
        for family in crate::telemetry::metrics::families::all().flat_map(|(_, families)| *families) {
            assert_eq!(prometheus_name(&metric(family, &[], Times { start: 0, now: 0 })), family.name);
            // Prometheus derives these labels from the resource and from the buckets.
            let is_reserved = |label: &str| ["job", "instance", "le"].contains(&label);
            assert!(!family.labels.iter().any(|(label, _)| is_reserved(label)), "{}", family.name);
        }
    }
}
