#!/bin/sh
# Creates the cluster and deploys all apps. Run it once, in this directory, when the three nodes and the balancers run.
set -eux
export FLOTILLA_ADDR=10.0.0.11,10.0.0.12,10.0.0.13

# mTLS is on by default. The admin certificate is stored in ~/.config/flotilla.
flotilla --addr 10.0.0.11 cluster init --name fra
until [ "$(flotilla cluster status -o json | jq .votersLive)" = 3 ]; do sleep 1; done

flotilla cert import shop --cert secrets/shop.pem
flotilla cert import dashboard --cert secrets/dashboard.pem
flotilla secret put dashboard-oidc -f secrets/dashboard-oidc
flotilla secret put chat -f secrets/chat.pem
flotilla secret put users -f secrets/users
flotilla secret put api-key -f secrets/api-key
flotilla secret put wiki-oidc -f secrets/wiki-oidc
flotilla secret put staff-ca -f secrets/staff-ca.pem
flotilla secret put staff-crl -f secrets/staff-crl.pem
flotilla secret put backend-ca -f secrets/backend-ca.pem
flotilla secret put acme-ca -f secrets/acme-ca.pem

# The first app with an internal certificate creates the internal CA. Internal clients and the servers of `orders` need it.
flotilla app apply -f apps/admin.toml
flotilla cert ca > internal-ca.pem

flotilla app apply -f apps/
flotilla domain add www.customer.example --app www --wait
