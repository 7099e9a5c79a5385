#!/bin/sh
# Hands some of the apps to two teams. Run it in this directory after setup.sh. The other apps stay with the operators.
set -eux
export FLOTILLA_ADDR=10.0.0.11,10.0.0.12,10.0.0.13

# The certificate `shop` and the CA of the servers are shared, so they are granted and not owned.
flotilla team add shop --host shop.example.com --host api.example.com --port 443 --target-net 10.0.1.0/24 \
  --cert shop --secret backend-ca --max-apps 10 --max-hosts 20 --max-connections 20000
flotilla team assign shop --app shop --app api --secret api-key

flotilla team add office --host files.example.com --host chat.example.com --port 443 --port 8080 --target-net 10.0.1.0/24 \
  --cert shop --max-apps 10 --max-secrets 10 --max-connections 5000 --max-filter-memory 256MiB --max-cache-memory 64MiB
flotilla team assign office --app files --app chat --app reports --secret users --secret chat

# The CI system of the shop team may change those of the team's apps that have its label.
umask 077
flotilla cluster user add ci --role deployer --team shop --app team=shop --uses 1000 --ttl 30d > ci.token
flotilla cluster user add office --role deployer --team office > office.token
