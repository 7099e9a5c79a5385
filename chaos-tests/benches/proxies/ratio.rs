//! Collects the results of all rounds of the proxy benchmark and prints them as a table. The ratios of Flotilla's
//! results to those of the other proxies can be saved as a baseline, or checked against one.

use std::{collections::BTreeMap, fs, path::Path};

use flotilla_chaos_tests::estimate::Estimate;

use crate::row::{Measurement, Row};

/// The tolerance of the benchmark regression check. The check divides Flotilla's result by another proxy's, and
/// compares this ratio with a saved baseline. The ratio may exceed the baseline by this factor, in addition to the
/// confidence intervals.
const TOLERANCE: f64 = 1.05;

/// The benchmark results: one sample per round for each benchmark case and proxy. The first proxy is Flotilla.
pub(crate) struct Results {
    proxies: Vec<&'static str>,
    by_row: BTreeMap<String, Vec<Vec<f64>>>,
    pub(crate) failed: u64,
}

impl Results {
    pub(crate) fn new(proxies: Vec<&'static str>) -> Results {
        Results { proxies, by_row: BTreeMap::new(), failed: 0 }
    }

    pub(crate) fn record(&mut self, proxy: usize, row: &Row, measurement: &Measurement) {
        for (suffix, sample) in &measurement.values {
            let row = self.by_row.entry(format!("{}{suffix}", row.name));
            row.or_insert_with(|| vec![Vec::new(); self.proxies.len()])[proxy].push(*sample);
        }
        if proxy == 0 {
            self.failed += measurement.failed;
        }
        if measurement.failed > 0 {
            println!("{} {}: {measurement}", self.proxies[proxy], row.name);
        }
    }

    pub(crate) fn merge(&mut self, other: Results) {
        self.failed += other.failed;
        for (row, proxies) in other.by_row {
            let mine = self.by_row.entry(row).or_insert_with(|| vec![Vec::new(); proxies.len()]);
            mine.iter_mut().zip(proxies).for_each(|(mine, more)| mine.extend(more));
        }
    }

    /// Prints the benchmark results as a Markdown table: each proxy's median, with the best in bold, and Flotilla's
    /// ratio to each other proxy.
    pub(crate) fn print(&self, rows: &[&Row]) {
        let headings = self.proxies.iter().map(|proxy| format!(" {proxy} |")).collect::<String>();
        let ratios = self.proxies[1..].iter().map(|proxy| format!(" ours / {proxy} |")).collect::<String>();
        println!("| row | work |{headings}{ratios}");
        println!("|{}", "---|".repeat(2 * self.proxies.len() + 1));
        for row in rows {
            let named = self.by_row.iter().filter(|(name, _)| name.split(' ').next() == Some(row.name));
            for (name, proxies) in named {
                let medians: Vec<f64> = proxies.iter().map(|samples| median(samples)).collect();
                let best = medians.iter().copied().fold(f64::MAX, f64::min);
                let digits = row.digits();
                let cells = medians.iter().map(|median| {
                    let bold = if *median <= best { "**" } else { "" };
                    format!(" {bold}{median:.digits$}{bold} |")
                });
                let suffix = name.strip_prefix(row.name).unwrap_or_default();
                let unit = if suffix.is_empty() { "" } else { ", µs" };
                let cells = cells.collect::<String>();
                let ratios = (1..proxies.len()).map(|proxy| format!(" {} |", self.ratio_to(name, proxy)));
                println!(
                    "| {name} | {}{suffix}{unit} |{cells}{}",
                    row.description,
                    ratios.collect::<String>()
                );
            }
        }
    }

    /// Returns the ratio of Flotilla's benchmark result to another proxy's. `name` has the form `row/proxy`: the
    /// benchmark case, then the other proxy's name.
    pub(crate) fn ratio(&self, name: &str) -> Option<Estimate> {
        let (row, proxy) = name.split_once('/')?;
        let proxy = self.proxies.iter().position(|known| *known == proxy)?;
        self.by_row.contains_key(row).then(|| self.ratio_to(row, proxy))
    }

    /// Returns the ratio of Flotilla's result to another proxy's, as the median of the per-round ratios, because noise
    /// in a round affects both proxies.
    fn ratio_to(&self, row: &str, proxy: usize) -> Estimate {
        let samples = &self.by_row[row];
        let ratios: Vec<f64> =
            samples[0].iter().zip(&samples[proxy]).map(|(ours, theirs)| ours / theirs).collect();
        Estimate::from_samples(ratios)
    }

    fn names(&self) -> Vec<String> {
        let rows = self.by_row.keys();
        rows.flat_map(|row| self.proxies[1..].iter().map(move |proxy| format!("{row}/{proxy}"))).collect()
    }

    pub(crate) fn save(&self, file: &Path) {
        let line = |name: String| {
            let Estimate { median, low, high } = self.ratio(&name).expect("every listed name has a ratio");
            format!("{name}\t{median:.3}\t{low:.3}\t{high:.3}\n")
        };
        fs::write(file, self.names().into_iter().map(line).collect::<String>()).unwrap();
    }

    /// Returns the names of the benchmark ratios (Flotilla to another proxy) that have regressed. Ratios missing from
    /// the baseline are printed, and pass.
    pub(crate) fn regressions(&self, baseline: &BTreeMap<String, Estimate>) -> Vec<String> {
        let is_worse = |name: &String| match baseline.get(name) {
            Some(known) => self.ratio(name).is_some_and(|ratio| ratio.exceeds(*known, TOLERANCE)),
            None => {
                println!("{name}: not in the baseline");
                false
            }
        };
        self.names().into_iter().filter(is_worse).collect()
    }
}

/// Reads the baseline of benchmark ratios from a file of tab-separated lines, each with a name, a ratio and its
/// confidence bounds. A ratio without bounds is treated as exact.
pub(crate) fn read_baseline(file: &Path) -> BTreeMap<String, Estimate> {
    let text = fs::read_to_string(file).unwrap();
    let lines = text.lines().filter_map(|line| line.split_once('\t'));
    let estimate = |numbers: &str| {
        let mut numbers = numbers.split_whitespace().map(|number| number.parse().unwrap());
        let median = numbers.next().expect("a line has a ratio");
        Estimate { median, low: numbers.next().unwrap_or(median), high: numbers.next().unwrap_or(median) }
    };
    lines.map(|(name, numbers)| (name.to_owned(), estimate(numbers))).collect()
}

pub(crate) fn median(samples: &[f64]) -> f64 {
    let mut samples = samples.to_vec();
    samples.sort_by(f64::total_cmp);
    samples.get(samples.len() / 2).copied().unwrap_or(f64::NAN)
}
