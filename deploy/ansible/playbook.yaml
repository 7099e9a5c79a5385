- name: Install, form and upgrade the fleet
  hosts: flotilla
  become: true
  gather_facts: false
  # One node at a time. A failure ends the play, so the remaining nodes keep their package and settings.
  serial: 1
  any_errors_fatal: true
  roles: [flotilla]
