%YAML 1.2
---
# What YAML makes of plain words depends on what is asked for.
app:
  - name: "no"
    labels: { country: NO, version: 1.20, door: 007, at: 22:30, since: 2024-01-01, empty: "" }
    listen: [http:8080, { port: 9000, protocol: http, redirect_https: off }]
    targets:
      - 10.0.0.1:3000
    check: none
    limits:
      max_body_size: 0
    access:
      jwt: { jwks: /keys.json, any_audience: yes }
    rollout: { auto_promote: yes, auto_rollback: on }
    route:
      - name: beta
        match: { headers: { x-build: 007, x-on: yes } }
---
