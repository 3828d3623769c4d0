services:
  realtime:
    environment: {TITLE: override}
