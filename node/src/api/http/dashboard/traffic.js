// The last five minutes of each app's traffic, from `/v1/traffic`, for the app list and the region cards.

/** Number of steps kept: five minutes. */
const STEPS = 60;
/** Number of steps in the last minute, over which the error rate and the p99 are shown. */
const RECENT_STEPS = 12;

export class Traffic {
  index = 0;
  apps = new Map();

  add({ index, stepMs, apps }) {
    this.index = Math.max(this.index, index);
    this.stepS = stepMs / 1000;
    for (const { app, steps, requests, errors, p99Us } of apps) {
      const series = this.apps.get(app) ?? new Map();
      steps.forEach((step, position) => series.set(step, { requests: requests[position], errors: errors[position], p99Us: p99Us[position] }));
      this.apps.set(app, series);
    }
    for (const [app, series] of this.apps) {
      for (const step of series.keys()) if (step <= this.index - STEPS) series.delete(step);
      if (!series.size) this.apps.delete(app);
    }
  }

  /** Time series of one app, newest step last, with null for a step without a value; null if it had no traffic. */
  of(app) {
    const series = this.apps.get(app);
    if (!series) return null;
    const steps = Array.from({ length: STEPS }, (_, position) => series.get(this.index - STEPS + 1 + position));
    const first = steps.findIndex(Boolean);
    const recent = steps.slice(-RECENT_STEPS).filter(Boolean);
    const sum = (field) => recent.reduce((all, step) => all + step[field], 0);
    const requests = sum("requests");
    return {
      // Before the first step with traffic, the nodes may not have been running.
      rates: steps.map((step, position) => (position < first ? null : (step?.requests ?? 0) / this.stepS)),
      errorRates: steps.map((step) => (step?.requests ? step.errors / step.requests : null)),
      latencies: steps.map((step) => step?.p99Us || null),
      rate: (steps.at(-1)?.requests ?? 0) / this.stepS,
      errorRate: requests ? sum("errors") / requests : 0,
      p99Us: Math.max(0, ...recent.map((step) => step.p99Us)),
    };
  }
}
