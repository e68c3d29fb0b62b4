// SPDX-License-Identifier: Apache-2.0
pragma solidity ^0.8.28;

import {ICourt} from "../interfaces/ICourt.sol";
import {IMarket} from "../interfaces/IMarket.sol";
import {IMarketLens} from "../interfaces/IMarketLens.sol";
import {IStakeVault} from "../interfaces/IStakeVault.sol";
import {BadConfig, Config, Job, LeaseId, Terms} from "../interfaces/Types.sol";
import {Fixture} from "./Fixture.sol";
import {OddToken} from "./OddToken.sol";

contract DeploymentTest is Fixture {
    function test_TheContractsAreConnected() public view {
        assertEq(vault.market(), address(market), "the vault's market");
        assertEq(vault.court(), address(court), "the vault's court");
        assertEq(market.slashablePeriod(), SLASHABLE, "the vault's unbonding period");
        assertEq(address(market.registry()), address(registry), "the market's registry");
        assertEq(registry.owner(), OWNER, "owner");
    }

    function test_OnlyItsDeployerConnectsAVaultAndOnlyOnce() public {
        vault = deployVault(token, SLASHABLE);
        _expectBadConfig("court");
        vault.connect(court);
        market = deployMarket(defaultConfig());
        court = deployCourt(1);
        vm.expectPartialRevert(IStakeVault.NotMarketOrCourt.selector);
        offer(defaultTerms());

        vm.expectPartialRevert(IStakeVault.NotDeployer.selector);
        vm.prank(OWNER);
        vault.connect(court);
        vault.connect(court);
        ICourt other = deployCourt(1);
        vm.expectPartialRevert(IStakeVault.AlreadyConnected.selector);
        vault.connect(other);
    }

    function test_BadConstantsAreRefused() public {
        _expectBadConfig("token");
        this.deployVault(OddToken(STRANGER), SLASHABLE);
        _expectBadConfig("slashablePeriod");
        this.deployVault(token, 0);
        _expectBadConfig("countersignatures");
        this.deployCourt(0);
        Config memory config = defaultConfig();
        config.coordinator = address(0);
        _expectRefused(config, "coordinator");
        config = defaultConfig();
        config.coordinatorFeeBps = 10_001;
        _expectRefused(config, "coordinatorFeeBps");
        config = defaultConfig();
        config.gracePeriod = 0;
        _expectRefused(config, "gracePeriod");
        config = defaultConfig();
        config.bounds.maxStake = MIN_STAKE - 1;
        _expectRefused(config, "maxStake");
        config = defaultConfig();
        config.acceptancePeriod = 0;
        _expectRefused(config, "acceptancePeriod");
        config = defaultConfig();
        config.minStake = 0;
        _expectRefused(config, "minStake");
        config = defaultConfig();
        config.minDeposit = MIN_STAKE + 1;
        _expectRefused(config, "minDeposit");
    }

    function _expectRefused(Config memory config, string memory field) private {
        _expectBadConfig(field);
        this.deployMarket(config);
    }

    function _expectBadConfig(string memory field) private {
        vm.expectRevert(abi.encodeWithSelector(BadConfig.selector, field));
    }
}

contract PostingTest is Fixture {
    function test_PostingFixesTheTermsAndCollectsTheBudget() public {
        (Job memory job, Terms memory terms, IMarketLens.Slot[] memory slots) = lens.getJob(jobId);
        assertEq(keccak256(abi.encode(terms)), keccak256(abi.encode(defaultTerms())), "terms");
        assertEq(job.submitter, SUBMITTER, "submitter");
        assertEq(job.budget, BUDGET, "budget");
        assertEq(vault.escrow(), BUDGET, "escrow");
        assertEq(token.balanceOf(SUBMITTER), WALLET - BONDED - BUDGET, "wallet");
        assertEq(slots.length, 4, "slots");

        bytes32 nextId = market.jobIdOf(terms, SUBMITTER, "salt");
        vm.expectEmit();
        emit IMarket.JobPosted(nextId, SUBMITTER, 2, BUDGET);
        vm.prank(SUBMITTER);
        market.postJob(terms, "salt");
        assertEq(market.jobByNumber(2), nextId, "short number");
        assertEq(market.listJobs(1, 100)[0], nextId, "second page");
    }

    function test_AJobCannotBePostedTwice() public {
        vm.startPrank(SUBMITTER);
        market.postJob(defaultTerms(), "salt");
        vm.expectPartialRevert(IMarket.JobExists.selector);
        market.postJob(defaultTerms(), "salt");
    }

    function test_AnUnknownJobIsRefused() public {
        vm.expectPartialRevert(IMarket.UnknownJob.selector);
        market.refundJob("unknown");
    }

    function test_TheMinimumDepositFitsEveryStake() public {
        Config memory config = defaultConfig();
        config.minDeposit = MIN_STAKE;
        deployAndJoin(config);
        Terms memory terms = defaultTerms();
        terms.deposit = MIN_STAKE;
        offer(terms);
    }

    function test_TermsAboveTheirBoundsAreRefused() public {
        Terms memory terms = defaultTerms();
        // The terms are checked in the reverse order, so each new fault is the first one.
        terms.allowedWorkers = new address[](3);
        _expectRefused(terms, "allowedWorkers", 3, [uint256(0), 2]);
        terms.deposit = STAKE / 4 + 1;
        _expectRefused(terms, "deposit", terms.deposit, [uint256(MIN_DEPOSIT), STAKE / 4]);
        terms.replicas = 1;
        terms.stake = 2 * STAKE + 1;
        _expectRefused(terms, "stake", terms.stake, [uint256(MIN_STAKE), 2 * STAKE]);
        terms.price = 10_001;
        _expectRefused(terms, "price", 10_001, [uint256(1), 10_000]);
        terms.verifierPrice = 10_001;
        _expectRefused(terms, "verifierPrice", 10_001, [uint256(0), 10_000]);
        terms.deadline = START + 2 * DURATION + 1;
        _expectRefused(terms, "deadline", terms.deadline, [uint256(START + 1), START + 2 * DURATION]);
        terms.steps = 1001;
        _expectRefused(terms, "steps", 1001, [uint256(1), 1000]);
        terms.replicas = 5;
        _expectRefused(terms, "replicas", 5, [uint256(1), 4]);
        terms.stages = 5;
        _expectRefused(terms, "stages", 5, [uint256(1), 4]);
    }

    function test_TheStakeIsBoundedByTheSlotsPayAboveTheMinimum() public {
        Terms memory terms = defaultTerms();
        terms.replicas = 3;
        terms.stake = 34 * PRICE + 1;
        _expectRefused(terms, "stake", terms.stake, [uint256(MIN_STAKE), 34 * PRICE]);
        terms.steps = 1;
        terms.stake = MIN_STAKE - 1;
        _expectRefused(terms, "stake", terms.stake, [uint256(MIN_STAKE), MIN_STAKE]);
        terms.stake = MIN_STAKE;
        post(terms);
    }

    function test_AJobIdFitsOneChainAndOneDeployment() public {
        bytes32 id = market.jobIdOf(defaultTerms(), SUBMITTER, "salt");
        uint256 chain = block.chainid;
        vm.chainId(chain + 1);
        assertTrue(market.jobIdOf(defaultTerms(), SUBMITTER, "salt") != id, "another chain");
        vm.chainId(chain);
        deployAndJoin(defaultConfig());
        assertTrue(market.jobIdOf(defaultTerms(), SUBMITTER, "salt") != id, "another deployment");
    }

    function _expectRefused(Terms memory terms, string memory term, uint256 value, uint256[2] memory range) private {
        vm.expectRevert(abi.encodeWithSelector(IMarket.TermOutOfBounds.selector, term, value, range[0], range[1]));
        offer(terms);
    }
}

contract AcceptanceTest is Fixture {
    uint96 private constant START_FEE = 400;
    uint96 private constant STORAGE_FEE = 777;
    // The start fee, 2.5 % on top of it, and the storage fee.
    uint128 private constant FEES = 400 + 10 + 777;

    function setUp() public override {
        super.setUp();
        Terms memory terms = defaultTerms();
        terms.startFee = START_FEE;
        terms.storageFee = STORAGE_FEE;
        jobId = offer(terms);
    }

    function test_TheAcceptancePaysTheStartFeeOnce() public {
        assertEq(getJob().budget, BUDGET + FEES, "budget");
        assertEq(getJob().newestRecord, jobId, "first parent");
        wait(ACCEPTANCE - 1);
        closeRound(emptyRecord());
        closeRound(emptyRecord());
        assertEq(balanceOf(verifier), START_FEE, "start fee");
        assertEq(balanceOf(COORDINATOR), 10, "coordinator");
        assertEq(getJob().acceptedAt, clock(), "accepted at");
        assertEq(getJob().closesAt, START + DURATION, "closes at");
    }

    function test_NoSlotIsClaimedBeforeTheAcceptance() public {
        vm.expectPartialRevert(IMarket.JobNotAccepted.selector);
        claim(WORKER, 0);
    }

    function test_AJobThatNobodyAcceptsIsRefundedInFull() public {
        wait(ACCEPTANCE - 1);
        vm.expectPartialRevert(IMarket.JobHasNotEnded.selector);
        market.refundJob(jobId);
        wait(1);
        expectRefusedRecord(emptyRecord(), IMarket.JobHasEnded.selector);
        market.refundJob(jobId);
        assertEq(balanceOf(SUBMITTER), BUDGET + FEES, "refund");
    }

    function test_TheAcceptancePeriodEndsWithTheDeadline() public {
        Terms memory terms = defaultTerms();
        terms.deadline = START + 10;
        jobId = offer(terms);
        wait(10);
        expectRefusedRecord(emptyRecord(), IMarket.JobHasEnded.selector);
    }

    function test_ACloseJustBeforeTheAcceptanceRefundsAllAndPaysNothing() public {
        closeJob();
        expectRefusedRecord(emptyRecord(), IMarket.JobHasEnded.selector);
        assertEq(balanceOf(SUBMITTER), BUDGET + FEES, "refund");
    }

    function test_AnIdleJobCostsItsFees() public {
        closeRound(emptyRecord());
        closeJob();
        assertEq(balanceOf(SUBMITTER), BUDGET + STORAGE_FEE, "refund");
        assertEq(vault.escrow(), BUDGET, "the other job's budget");
    }

    function test_TheStorageFeeIsPaidAsTheStepsAreRecorded() public {
        closeRound(emptyRecord());
        LeaseId memory id = claim(WORKER, 0);
        for (uint256 i = 0; i < 10; ++i) closeRound(payRecord(id, 1));
        assertEq(balanceOf(COORDINATOR), 10 + STORAGE_FEE / 10, "a tenth, rounded once");
    }
}

contract IdleJobsTest is Fixture {
    uint40 private constant DEADLINE = START + 2 * DURATION;

    function setUp() public override {
        super.setUp();
        Terms memory terms = defaultTerms();
        terms.deadline = DEADLINE;
        jobId = post(terms);
    }

    function test_AJobThatNobodyClaimsForADayIsRefunded() public {
        wait(1 days - 1);
        closeRound(emptyRecord());
        vm.expectPartialRevert(IMarket.JobHasNotEnded.selector);
        market.refundJob(jobId);
        wait(1);
        vm.expectPartialRevert(IMarket.JobIsClosed.selector);
        claim(WORKER, 0);
        market.refundJob(jobId);
        assertEq(balanceOf(SUBMITTER), BUDGET, "refund");
    }

    function test_AJobClosesADayAfterItsLastWorkerIsGone() public {
        LeaseId memory first = claim(WORKER, 0);
        LeaseId memory second = claim(RIVAL, 1);
        wait(MIN_HOLD);
        leaveSlot(WORKER, first);
        closeRound(dropRecord(first));
        assertEq(getJob().closesAt, DEADLINE, "with a worker");
        closeRound(dropRecord(second));
        assertEq(getJob().closesAt, clock() + 1 days, "after a drop");
        assertEq(getJob().endsAt, clock() + 1 days + GRACE, "the grace period");
        LeaseId memory third = claim(WORKER, 0);
        assertEq(getJob().closesAt, DEADLINE, "after a new claim");
        wait(MIN_HOLD);
        leaveSlot(WORKER, third);
        assertEq(getJob().closesAt, clock() + 1 days, "after leaving");
        wait(10);
        closeRound(dropRecord(third));
        assertEq(getJob().closesAt, clock() + 1 days - 10, "after a drop of the lease that has left");
    }

    function test_TheEndOfALeaseDoesNotReopenAClosedJob() public {
        LeaseId memory id = claim(WORKER, 0);
        closeJob();
        leaveSlot(WORKER, id);
        assertEq(getJob().closesAt, START, "closed at");
    }
}

contract ClosingTest is Fixture {
    function test_AnUnclaimedJobIsRefundedWhenItIsClosed() public {
        vm.expectEmit();
        emit IMarket.JobClosed(jobId, START);
        vm.expectEmit();
        emit IMarket.JobRefunded(jobId, BUDGET, true);
        closeJob();
        assertEq(balanceOf(SUBMITTER), BUDGET, "refund");
        assertEq(market.listJobs(0, 100).length, 0, "listed jobs");
        vm.expectPartialRevert(IMarket.AlreadyRefunded.selector);
        market.refundJob(jobId);
    }

    function test_AnybodyRefundsAnUnclaimedJobAtItsDeadline() public {
        wait(DURATION - 1);
        vm.expectPartialRevert(IMarket.JobHasNotEnded.selector);
        market.refundJob(jobId);
        wait(1);
        market.refundJob(jobId);
        assertEq(balanceOf(SUBMITTER), BUDGET, "refund");
        expectRefusedRecord(emptyRecord(), IMarket.JobHasEnded.selector);
    }

    function test_OnlyTheSubmitterOrItsHotKeyCloses() public {
        vm.expectPartialRevert(IStakeVault.NotAuthorized.selector);
        vm.prank(HOT_KEY);
        market.closeJob(jobId);
        setHotKey(SUBMITTER, HOT_KEY, 0);
        vm.prank(HOT_KEY);
        market.closeJob(jobId);
    }

    function test_RecordsAreTakenForTheGracePeriodAfterAClose() public {
        LeaseId memory id = claim(WORKER, 0);
        closeJob();
        _checkGracePeriod(id);
    }

    function test_RecordsAreTakenForTheGracePeriodAfterTheDeadline() public {
        LeaseId memory id = claim(WORKER, 0);
        wait(DURATION);
        _checkGracePeriod(id);
    }

    function test_TheLastRecordEndsTheJobAtOnce() public {
        LeaseId memory id = claim(WORKER, 0);
        closeRound(lastRecord());
        expectRefusedRecord(payRecord(id, 1), IMarket.JobHasEnded.selector);
        vm.expectPartialRevert(IMarket.JobIsClosed.selector);
        closeJob();
        market.refundJob(jobId);
        assertEq(balanceOf(SUBMITTER), BUDGET, "refund");
    }

    function test_TheLastRecordCutsTheGracePeriodShort() public {
        LeaseId memory id = claim(WORKER, 0);
        closeJob();
        wait(10);
        closeRound(lastRecord());
        assertEq(getJob().closesAt, START, "closed at");
        assertEq(market.getLease(jobId, id).endsAt, START + 10, "end of the lease");
        market.refundJob(jobId);
    }

    function _checkGracePeriod(LeaseId memory id) private {
        vm.expectPartialRevert(IMarket.JobIsClosed.selector);
        claim(RIVAL, 1);
        wait(GRACE - 1);
        vm.expectPartialRevert(IMarket.JobIsClosed.selector);
        closeJob();
        vm.expectPartialRevert(IMarket.JobHasNotEnded.selector);
        market.refundJob(jobId);
        closeRound(payRecord(id, 10));
        wait(1);
        expectRefusedRecord(payRecord(id, 10), IMarket.JobHasEnded.selector);
        market.refundJob(jobId);
        assertEq(balanceOf(SUBMITTER), BUDGET - 30_505 - 762, "the budget without pay and fee");
        passHeldPay();
        assertEq(vault.escrow(), 0, "escrow");
    }
}
