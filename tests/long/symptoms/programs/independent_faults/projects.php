<?php
usleep(1500000);
echo 'Projects';
