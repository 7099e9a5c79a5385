flotilla:
  vars:
    flotilla_cluster_name: fra
  hosts:
    n1: { ansible_host: 10.0.0.11, flotilla_zone: fra-1 }
    n2: { ansible_host: 10.0.0.12, flotilla_zone: fra-2 }
    n3: { ansible_host: 10.0.0.13, flotilla_zone: fra-3 }
